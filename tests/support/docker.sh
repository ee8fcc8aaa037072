#!/bin/sh
# Manages the Docker engine that the tests need.
#
#   docker.sh start    uses a reachable engine. If there is none, installs what is missing and starts an engine,
#                      which needs root. Prints the state file: `started=yes|no`, `pid=`, `start_ticks=`.
#   docker.sh stop     stops the engine only if `start` started it. Its images are kept.
#   docker.sh status   exits with 0 if an engine is reachable.
#
# An engine that this script starts has its own data directory, so it never starts a user's containers. It listens
# on the default socket, so a plain `docker` finds it.
set -eu
PATH=$PATH:/usr/sbin:/sbin
umask 022

STATE_FOLDER=${RAPTOR_TEST_RUN_FOLDER:-/run/raptor-tests}
DATA_FOLDER=${RAPTOR_TEST_DATA_FOLDER:-/var/lib/raptor-tests}
STATE_FILE=$STATE_FOLDER/docker.state
LOG_FILE=$STATE_FOLDER/docker.log
READY_TRIES=300 # Each try waits 0.1 s.

say() { echo "docker.sh: $*" >&2; }
fail() { say "$@"; exit 1; }

answers() { timeout 20 docker version --format '{{.Server.Version}}' >/dev/null 2>&1; }

# Prints a process's start time (field 22 of /proc/PID/stat), which detects a reused pid. The second field may
# contain spaces, so everything up to its closing parenthesis is removed first.
start_ticks() { sed 's/^.*) //' "/proc/$1/stat" 2>/dev/null | cut -d ' ' -f 20; }

write_state() {
    mkdir -p "$STATE_FOLDER"
    chmod 0700 "$STATE_FOLDER"
    printf '%s\n' "$@" >"$STATE_FILE.new"
    mv "$STATE_FILE.new" "$STATE_FILE"
}

state() { sed -n "s/^$1=//p" "$STATE_FILE" 2>/dev/null || true; }

# Succeeds if this script started the engine in the state file, and that engine is still running.
ours_lives() {
    pid=$(state pid)
    [ "$(state started)" = yes ] && [ -n "$pid" ] &&
        [ -n "$(start_ticks "$pid")" ] && [ "$(start_ticks "$pid")" = "$(state start_ticks)" ]
}

install_engine() {
    command -v dockerd >/dev/null || "$(dirname "$0")/packages.sh" docker.io iptables ||
        fail "cannot install docker.io: install Docker by hand"
    # Newer Debian releases have a separate package for the client.
    command -v docker >/dev/null || "$(dirname "$0")/packages.sh" docker-cli ||
        fail "cannot install docker-cli: install the Docker client by hand"
}

start_by_hand() {
    mkdir -p "$STATE_FOLDER" "$DATA_FOLDER/docker"
    chmod 0700 "$STATE_FOLDER"
    # Our engine is not running, so any state here was left by an engine that was killed. Its pids may have been
    # reused, and a new engine would mistake those processes for the old engine. A killed engine also leaves its
    # containers' network namespaces mounted.
    awk -v folder="$STATE_FOLDER/docker/" 'index($2, folder) == 1 { print $2 }' /proc/mounts |
        while read -r mount; do umount "$mount"; done
    rm -rf "$STATE_FOLDER/docker.pid" "$STATE_FOLDER/docker"
    # The engine gets its own session and none of our file descriptors, so it outlives this shell and does not hold
    # this shell's lock.
    setsid dockerd --host unix:///var/run/docker.sock --data-root "$DATA_FOLDER/docker" \
        --exec-root "$STATE_FOLDER/docker" --pidfile "$STATE_FOLDER/docker.pid" \
        </dev/null >"$LOG_FILE" 2>&1 3>&- 4>&- 5>&- 6>&- 7>&- 8>&- 9>&- &
    pid=$!
    tries=0
    until answers; do
        tries=$((tries + 1))
        [ -d "/proc/$pid" ] || fail "dockerd ended at once; the last lines of $LOG_FILE:
$(tail -n 15 "$LOG_FILE")"
        if [ $tries -ge $READY_TRIES ]; then
            kill "$pid" 2>/dev/null || true
            fail "dockerd did not answer in time; the last lines of $LOG_FILE:
$(tail -n 15 "$LOG_FILE")"
        fi
        sleep 0.1
    done
    # `setsid` forks if it is a process group leader, so take the pid from the engine's own pid file.
    pid=$(cat "$STATE_FOLDER/docker.pid")
    write_state started=yes "pid=$pid" "start_ticks=$(start_ticks "$pid")" "log=$LOG_FILE"
}

start() {
    if answers; then
        ours_lives || { [ "$(id -u)" != 0 ] || write_state started=no; }
    elif [ "$(id -u)" != 0 ]; then
        fail "no Docker engine answers here, and only root may start one: start it, or join its group"
    elif [ -n "${DOCKER_HOST:-}" ]; then
        fail "DOCKER_HOST is $DOCKER_HOST and no engine answers there: unset it, or start that engine"
    else
        install_engine
        if answers; then
            write_state started=no # Only the client was missing.
        elif [ -d /run/systemd/system ]; then
            systemctl start docker >&2 || fail "systemctl could not start docker: see journalctl -u docker"
            write_state started=systemd
        else
            start_by_hand
        fi
        answers || fail "the Docker engine was started and does not answer"
    fi
    echo "$STATE_FILE"
}

stop() {
    case $(state started) in
    yes)
        if ours_lives; then
            pid=$(state pid)
            kill "$pid"
            tries=0
            while ours_lives; do
                tries=$((tries + 1))
                [ $tries -lt $READY_TRIES ] || { kill -9 "$pid" || true; break; }
                sleep 0.1
            done
        fi
        ;;
    systemd) systemctl stop docker.socket docker.service >&2 || true ;;
    esac
    rm -f "$STATE_FILE"
}

case ${1:-} in
start) start ;;
stop) stop ;;
status) answers ;;
*) fail "usage: docker.sh start|stop|status" ;;
esac
