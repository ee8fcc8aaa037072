set -eu
main=$RAPTOR_ROOT/etc/ssh/sshd_config
# openSUSE ships its file in /usr/etc, and sshd reads that file as long as there is none in /etc.
in_use=$main
[ -e "$in_use" ] || in_use=$RAPTOR_ROOT/usr/etc/ssh/sshd_config
# sshd uses the first value of a setting, so this line must come first.
if ! grep -Eqi '^[[:space:]]*Include[[:space:]]+/etc/ssh/sshd_config\.d/' "$in_use"; then
    # The copy has the right mode.
    cp -p "$in_use" "$main.new"
    { echo 'Include /etc/ssh/sshd_config.d/*.conf'; cat "$in_use"; } >"$main.new"
    mv -f "$main.new" "$main"
fi
mkdir -p /run/sshd
sshd -t
if [ -d /run/systemd/system ]; then
    systemctl try-reload-or-restart ssh.service sshd.service 2>/dev/null || true
elif command -v rc-service >/dev/null 2>&1 && [ -d /run/openrc ]; then
    rc-service -q sshd reload
else
    # Existing connections stay open.
    pkill -HUP -o -x sshd || true
fi
