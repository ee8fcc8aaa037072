set -eu
system=$(init_system)
starts=/run/raptor-docker.starts

give_up() {
    case $system in
        systemd) journalctl --no-pager -o cat -n 12 -u docker.service ;;
        openrc) tail -n 12 /var/log/docker.log ;;
        *)
            tail -n 12 /var/log/raptor/raptor-docker.log || true
            stop_running raptor-docker
            ;;
    esac || true
    echo "$1" >&2
    exit 1
}

has_ended() {
    case $system in
        systemd) systemctl -q is-failed docker.service ;;
        openrc) ! rc-service -q docker status ;;
        # The engine is restarted whenever it exits.
        *) [ "$(wc -l <$starts)" -gt 1 ] ;;
    esac
}

case $system in
    systemd) systemctl enable -q --now docker.service || give_up "dockerd failed to start" ;;
    openrc)
        rc-update -q add docker default
        rc-service -q docker start || give_up "dockerd failed to start"
        ;;
    *)
        file_put run /usr/local/lib/raptor-docker 755 ""
        : >$starts
        is_kept raptor-docker || docker version >/dev/null 2>&1 ||
            keep_running raptor-docker /usr/local/lib/raptor-docker
        ;;
esac
deadline=$(($(date +%s) + 75))
until docker version >/dev/null 2>&1; do
    if has_ended; then give_up "dockerd has exited; in a container, it may lack the required privileges"; fi
    [ "$(date +%s)" -lt $deadline ] || give_up "dockerd is running, but is not responding"
    sleep 1
done
