set -eu
case $datacenter in
    '' | *[!a-zA-Z0-9_-]*)
        echo "the variable datacenter may contain only letters, digits, - and _: $datacenter" >&2
        exit 1
        ;;
esac
for user in $(printf %s "$trusted_users" | tr , ' '); do
    case $user in
        *[!0-9]*) id -u "$user" >/dev/null || { echo "correct the variable trusted_users" >&2; exit 1; } ;;
    esac
done
# The package's own service does not use the mesh address.
if [ -d /run/systemd/system ]; then
    systemctl -q disable --now consul.service 2>/dev/null || true
elif [ -d /run/openrc ] && has rc-service; then
    rc-service -q consul stop 2>/dev/null || true
fi
keep_running raptor-consul /usr/local/lib/raptor-consul/keeper
