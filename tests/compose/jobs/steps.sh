# How often jobs run.
set -eu

# runs JOB VERB...: how often the job runs because of it.
runs() (
    file=$MACHINE/$1
    shift
    before=$(lines "$file")
    "$@" >&2
    echo $(($(lines "$file") - before))
)
# Compose does not wait for a job that no service awaits.
up_tool() {
    up --profile tools tool
    wait_for has_finished tool
}

see "runs of an awaited job at the first up" runs migrate up
wait_for has_lines 1 "$MACHINE/app"
see "a service starts after the job that it awaits" either yes no prints 1 cat "$MACHINE/app"
see "logs of a job that has ended" works mentions migrated logs migrate
see "exec in a job that has ended" either succeeds fails execute migrate true
see "runs of an awaited job at an unchanged up" runs migrate up
export VERSION=2
see "runs of an awaited job at an up that changes another service" runs migrate up
see "runs of an awaited job at a restart of its service" runs migrate restart app
see "runs of a job whose profile is off" lines "$MACHINE/tool"
see "runs of a job behind a profile when it is named" runs tool up_tool
see "runs of a job behind a profile when it is named again" runs tool up_tool
export VERSION=3
see "runs of a job behind a profile at a later update" runs tool up
