# Signals, hooks, and what restart, stop and start do to a container.
set -eu

up
wait_for has_lines 1 "$MACHINE/starts"
wait_for has_lines 1 "$MACHINE/hooks"
see "user, folder and variable of post_start" cat "$MACHINE/hooks"

container=$(containers app)
up
see "an unchanged up replaces the container" works replaced app "$container"

execute app touch /file
restart app
wait_for has_lines 2 "$MACHINE/starts"
poll has_lines 2 "$MACHINE/hooks" || true
see "a file outside volumes, after restart" execute app sh -c 'test -e /file && echo kept || echo gone'

execute app touch /file
: >"$MACHINE/stops"
stop app
see "pre_stop, then stop_signal, and time to end" cat "$MACHINE/stops"
see "containers that run after stop" running app
start app
wait_for has_lines 3 "$MACHINE/starts"
poll has_lines 3 "$MACHINE/hooks" || true
see "runs of post_start after up, restart and start" lines "$MACHINE/hooks"
see "a file outside volumes, after stop and start" execute app sh -c 'test -e /file && echo kept || echo gone'

wait_for test -e "$MACHINE/stubborn"
stop stubborn
see "a program outlasts its stop_grace_period" works test -e "$MACHINE/late"
up
see "containers that run after stop and an unchanged up" running stubborn

: >"$MACHINE/stops"
down
see "pre_stop and stop_signal at down" cat "$MACHINE/stops"
see "containers that are left after down" containers "" --all
see "networks that are left after down" docker network ls --quiet --filter "label=$APP_LABEL=$APP"
