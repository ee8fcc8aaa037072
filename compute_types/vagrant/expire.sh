#!/bin/sh
# Vagrant runs this on a machine with a lifetime, as its login user. The machine powers itself off at $1, in
# seconds since 1970, in case nobody destroys it then.
set -eu

[ "$(id -u)" = 0 ] || exec sudo -n sh "$0" "$@"

# A container cannot power off, so terminate its first process instead.
cat >/etc/raptor-expire <<END
until [ "\$(date +%s)" -ge $1 ]; do sleep 1; done
poweroff || kill 1
END
if [ -d /run/systemd/system ]; then
    printf '%s\n' '[Service]' 'ExecStart=/bin/sh /etc/raptor-expire' '[Install]' 'WantedBy=multi-user.target' \
        >/etc/systemd/system/raptor-expire.service
    systemctl --quiet enable --now raptor-expire.service
else
    setsid sh /etc/raptor-expire </dev/null >/dev/null 2>&1 &
fi
