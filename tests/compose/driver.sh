#!/bin/sh
# Runs the steps of one case, and prints their observations as `name: value` lines.
#
#   driver.sh compose|raptor PROGRAM CASE
#
# raptor needs a cluster, which check.sh provides. All output of PROGRAM goes to standard error. If a step fails,
# the remaining steps still run, and the exit status is 1.
set -eu

TOOL=$1 PROGRAM=$2 CASE=$3
HERE=$(cd "$(dirname "$0")" && pwd)
. "$HERE/see.sh"
exec </dev/null
umask 022

# The variables that the Compose files use.
CASE_ID=$CASE-$$
APP=$CASE_ID
WORK=$(mktemp -d)
# A directory on the machine, outside the project.
MACHINE=$WORK/machine
read -r PORT_1 PORT_2 PORT_3 PORT_4 <<END
${PORTS:-$(perl "$HERE/net.pl" free)}
END
: "${RAPTOR_TEST_IMAGE:?see tests/support/README.md}" "${RAPTOR_TEST_RUN:=pid-$$}"
export CASE_ID APP MACHINE PORT_1 PORT_2 PORT_3 PORT_4 RAPTOR_TEST_IMAGE RAPTOR_TEST_RUN

case $TOOL in
compose) APP_LABEL=com.docker.compose.project SERVICE_LABEL=com.docker.compose.service ;;
raptor) APP_LABEL=raptor.app SERVICE_LABEL=raptor.service ;;
*) echo "$TOOL is neither compose nor raptor" >&2 && exit 2 ;;
esac

tool() {
    echo "+ $TOOL $*" >&2
    timeout --foreground 150 "$PROGRAM" "$@"
}

# step COMMAND...: runs a command and records a failure, unless `outcome` is the caller.
step() {
    "$@" >&2 && return
    [ -z "${IS_ASKED:-}" ] || return 1
    echo "this step failed: $*" >>"$WORK/failures"
}

# outcome VERB...: runs the command, and prints `succeeds` or `fails`.
outcome() (
    IS_ASKED=yes
    either succeeds fails "$@"
)

status() { if "$@" >&2; then echo 0; else echo $?; fi; }

# wait_for COMMAND...: polls for something that must happen. The timeout is long, because only a failure reaches it.
wait_for() (
    PATIENCE=120
    step poll "$@"
)

# app NAME: switches to another app, which has its own copy of the case's directory.
app() {
    APP=$CASE_ID${1:+-$1}
    if [ ! -d "$WORK/$APP" ]; then
        cp -R "$HERE/$CASE" "$WORK/$APP"
        cp "$HERE/base.yaml" "$HERE/net.pl" "$WORK/$APP"
        chmod -R u=rwX,go=rX "$WORK/$APP"
        echo "$APP" >>"$WORK/apps"
    fi
    cd "$WORK/$APP"
}

# image NAME: builds $CASE_ID-NAME from the tests' image and the lines of a Dockerfile on standard input.
image() {
    { echo "FROM $RAPTOR_TEST_IMAGE" && echo "LABEL raptor.test.case=$CASE_ID" && cat; } |
        docker build --quiet --force-rm --tag "$CASE_ID-$1" - >>"$WORK/images"
}

# Records the volumes now, because an anonymous volume cannot be traced to its container once that is removed.
note_volumes() {
    # A container may be removed between the listing and the inspection.
    containers "" --all |
        xargs -r docker inspect --format '{{range .Mounts}}{{println .Name}}{{end}}' >>"$WORK/volumes" || true
}

# up [-f FILE | --env-file FILE | --profile NAME]... [SERVICE]
up() (
    options=
    while [ $# -gt 1 ]; do
        options="$options $1 $2"
        shift 2
    done
    note_volumes
    # shellcheck disable=SC2086
    case $TOOL in
    compose) step tool $options up --detach --remove-orphans "$@" ;;
    raptor) step tool deploy --yes --allow-missing-data --allow-file-deletion --allow-file-merge \
        --allow-shared-writes $options ${1:+--service "$1"} ;;
    esac
)

# down [-v]
down() {
    note_volumes
    case $TOOL in
    compose) step tool --profile '*' down --remove-orphans "$@" ;;
    raptor) step tool service rm "$APP" --yes ${1:+--volumes} ;;
    esac
}

on_service() {
    case $TOOL in
    compose) step tool "$1" "$2" ;;
    raptor) step tool service "$1" "$APP/$2" ;;
    esac
}
restart() { on_service restart "$1"; }
stop() { on_service stop "$1"; }
start() { on_service start "$1"; }

# execute [-u USER] SERVICE COMMAND...: runs `exec`, which cannot be the name of a shell function.
execute() (
    user=
    if [ "$1" = -u ]; then user=$2 && shift 2; fi
    service=$1
    shift
    case $TOOL in
    compose) set -- exec -T ${user:+-u "$user"} "$service" "$@" ;;
    raptor) set -- service exec ${user:+-u "$user"} "$APP/$service" -- "$@" ;;
    esac
    timeout --foreground 150 "$PROGRAM" "$@"
)

# inside SERVICE: runs the script from standard input in the service's container. One exec can record many
# behaviours.
inside() {
    execute "$1" sh -c "$(cat "$HERE/see.sh" -)" || echo "this step failed: inside $1" >>"$WORK/failures"
}

# run SERVICE [COMMAND...]
run() (
    service=$1
    shift
    case $TOOL in
    compose) tool run --rm -T "$service" "$@" ;;
    raptor) tool service run "$APP/$service" ${1:+--} "$@" ;;
    esac
)

logs() {
    case $TOOL in
    compose) tool logs "$@" ;;
    raptor) tool logs ${1:+"$APP/$1"} ;;
    esac
}

config() {
    case $TOOL in
    compose) tool config ;;
    raptor) tool service config ;;
    esac
}

ps() { tool ps; }

# mentions TEXT COMMAND...: succeeds if the command's output contains TEXT.
mentions() (
    text=$1
    shift
    "$@" | grep -F -- "$text" >/dev/null
)

# containers SERVICE [--all]: prints the ids of the running containers. An empty SERVICE means the whole app.
containers() {
    docker ps --quiet ${2:+"$2"} --filter "label=$APP_LABEL=$APP" --filter "label=$SERVICE_LABEL${1:+=$1}"
}
running() { containers "$1" | wc -l; }
# has_finished JOB: succeeds once the job has finished. raptor learns this later than Docker, and treats the service
# as long-running until then.
has_finished() {
    case $TOOL in
    compose) prints 0 running "$1" ;;
    raptor) mentions '"succeeded"' tool service inspect "$APP/$1" ;;
    esac
}
inspect() { docker inspect --format "$2" "$(containers "$1")"; }
# replaced SERVICE ID: succeeds if container ID is gone or has a successor.
replaced() { ! prints "$2" containers "$1"; }
has_volume() { docker volume inspect "$1" >/dev/null; }
volume_kept() { either kept gone has_volume "$1"; }

remove_everything() {
    result=$?
    trap - EXIT
    set +e
    for APP in $(tac "$WORK/apps"); do
        cd "$WORK/$APP" && outcome down -v >/dev/null
    done
    docker ps --all --quiet --filter "label=raptor.test.case=$CASE_ID" | xargs -r docker rm --force --volumes
    for APP in $(cat "$WORK/apps"); do
        docker network ls --quiet --filter "label=$APP_LABEL=$APP" | xargs -r docker network rm
    done
    docker volume ls --quiet --filter "name=^${CASE_ID}[-_.]" >>"$WORK/volumes"
    xargs -r docker volume rm --force <"$WORK/volumes"
    xargs -r docker image rm --force <"$WORK/images"
    cat "$WORK/failures"
    [ ! -s "$WORK/failures" ] || result=1
    rm -rf "$WORK"
    exit "$result"
} >&2

mkdir -m 777 "$MACHINE"
touch "$WORK/apps" "$WORK/failures" "$WORK/images" "$WORK/volumes"
trap remove_everything EXIT
trap 'exit 130' INT TERM
app ""
# shellcheck disable=SC1091
. "$HERE/$CASE/steps.sh"
