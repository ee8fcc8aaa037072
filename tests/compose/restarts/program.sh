# program.sh NAME STATUS: counts its starts. It ends when the steps say so, until it has started five times.
set -eu

echo >>"/m/$1"
[ "$(wc -l <"/m/$1")" -lt 5 ] || exec sleep 9999
until [ -e /m/end ]; do sleep 0.5; done
exit "$2"
