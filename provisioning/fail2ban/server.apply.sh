set -eu
fail2ban-client --test
case $(init_system) in
    systemd)
        systemctl enable -q fail2ban.service
        systemctl start fail2ban.service
        ;;
    openrc)
        rc-update -q add fail2ban default
        rc-service fail2ban start
        ;;
    *)
        printf '#!/bin/sh\nexec fail2ban-server -xf start\n' >"$RAPTOR_ROOT/etc/fail2ban/raptor-run"
        chmod 755 "$RAPTOR_ROOT/etc/fail2ban/raptor-run"
        fail2ban-client ping || keep_running raptor-fail2ban /etc/fail2ban/raptor-run
        ;;
esac
tries=0
until fail2ban-client get sshd actions >/dev/null 2>&1; do
    tries=$((tries + 1))
    [ "$tries" -lt 60 ] || { echo "the sshd jail failed to start: see fail2ban's log" >&2; exit 1; }
    sleep 1
done
fail2ban-client get sshd actions | grep -q raptor ||
    { echo "another file in /etc/fail2ban sets the action of the sshd jail; change that action to raptor" >&2; exit 1; }
