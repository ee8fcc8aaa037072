# shellcheck shell=sh
# Functions for the step `proxy`.

# Succeeds if the engine runs without a proxy, although /etc/environment names one.
lacks_proxy() {
    [ -n "$("$RAPTOR_ROOT/usr/local/lib/raptor-docker-proxy")" ] &&
        timeout 20 docker version >/dev/null 2>&1 &&
        [ -z "$(docker info --format '{{.HTTPProxy}}{{.HTTPSProxy}}')" ]
}

# Succeeds if raptor can restart the engine, and no container would notice.
may_restart() {
    [ -z "$(containers)" ] || return 1
    case $(init_system) in
        systemd | openrc) ;;
        *) is_kept raptor-docker ;;
    esac
}

# Prints a line for each running container: `task=`, followed by a value if the container is raptor's.
containers() {
    timeout 20 docker ps --format 'task={{.Label "raptor.task"}}' 2>/dev/null || true
}
