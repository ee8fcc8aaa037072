# Replicas and profiles.
set -eu

in_each() { for id in $(containers web); do docker exec "$id" sh -c "$1"; done; }

up
see "replicas" running web
see "scale 0" running none
see "containers of a profile that is off, and not required" running extra
in_each 'echo one >>/own/file'
see "lines that each replica has written to its unnamed volume" in_each 'wc -l </own/file'

before=$(containers web)
export REPLICAS=3
up
see "replicas after scaling up" running web
see "replicas that stay when scaling up" echo "$(containers web | grep -cF "$before")"
export REPLICAS=1
up --profile extra
# A deploy does not wait for the tasks that it has told to stop.
poll prints 1 running web || true
see "replicas after scaling down" running web
see "unnamed volume of the replica that stays" in_each 'cat /own/file'
see "containers of a profile that is on" running extra
