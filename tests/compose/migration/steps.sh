# An update whose program works on its data for long before it listens.
set -eu

export VERSION=1
up
wait_for answers 127.0.0.1 "$PORT_1"
export VERSION=2
# Whether up waits for the end does not matter here.
outcome up >&2
see "version that answers after a long migration" soon 127.0.0.1 "$PORT_1"
see "what ran on the data during a long migration" execute app cat /db/log
