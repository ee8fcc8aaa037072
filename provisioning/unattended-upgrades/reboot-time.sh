set -eu
# Prints the time at which this machine may reboot. Machines get different minutes, so that they do not all reboot
# at once. The minute also depends on the host name, because copies of one image share a machine id.
at=$reboot_time
case $reboot_time in
[0-2][0-9]:[0-5][0-9])
    own=$({ cat "$RAPTOR_ROOT/etc/machine-id" 2>/dev/null || true; uname -n; } | cksum)
    start=$(((1${reboot_time%:*} - 100) * 60 + 1${reboot_time#*:} - 100))
    minute=$(((start + ${own%% *} % (reboot_window + 1)) % 1440))
    at=$(printf '%02d:%02d' "$((minute / 60))" "$((minute % 60))")
    ;;
esac
printf 'Unattended-Upgrade::Automatic-Reboot-Time "%s";\n' "$at"
