set -eu
# This script is both the step's check and its action, because a changed variable runs the action even if the
# check passes.
if [ "$live_restore" = true ] && timeout 20 docker info 2>/dev/null | grep -Eq 'Swarm: (active|pending|locked)'; then
    echo "this machine is in a swarm, which does not start with live-restore: use the server type swarm," \
        "or run docker swarm leave there, or set the variable live_restore to false" >&2
    exit 1
fi
