#!/bin/sh
# Runs cases manually, one after the other. Without a CASE, runs all cases.
#
#   check.sh record BINARY [CASE...]    records the behaviour of this Compose binary in answers.txt
#   check.sh verify BINARY [CASE...]    shows where the behaviour differs from answers.txt
#   check.sh raptor BINARY [CASE...]    like verify, but for raptor in its own cluster; the output includes
#                                       the intended differences
set -eu

HERE=$(cd "$(dirname "$0")" && pwd)
MODE=${1:?record, verify or raptor}
# The path must be absolute, because the steps run in another directory.
PROGRAM=$(realpath -s "$(command -v "${2:?the program}")")
shift 2
# shellcheck disable=SC2046
[ $# -gt 0 ] || set -- $(cd "$HERE" && dirname -- */steps.sh)
RAPTOR_TEST_IMAGE=${RAPTOR_TEST_IMAGE:-$("$HERE/../support/base-image.sh")}
RAPTOR_HOME=$(mktemp -d)
export RAPTOR_TEST_IMAGE RAPTOR_HOME
TOOL=compose
LOGS=$(mktemp -d)

finish() {
    [ "$TOOL" != raptor ] || "$PROGRAM" destroy --all --yes >"$LOGS/destroy.log" 2>&1
    rm -rf "$RAPTOR_HOME"
    echo "what the program printed is in $LOGS"
}
trap finish EXIT
trap 'exit 130' INT TERM
if [ "$MODE" = raptor ]; then
    TOOL=raptor
    "$PROGRAM" --quiet spawn >/dev/null
fi

result=0
for name in "$@"; do
    began=$(date +%s) seen=$LOGS/$name.txt
    if ! "$HERE/driver.sh" "$TOOL" "$PROGRAM" "$name" >"$seen" 2>"$LOGS/$name.log"; then
        tail -n 3 "$LOGS/$name.log"
        result=1
    elif [ "$MODE" = record ]; then
        cp "$seen" "$HERE/$name/answers.txt"
    fi
    diff "$HERE/$name/answers.txt" "$seen" | grep '^[<>]' && result=1
    echo "$name: $(wc -l <"$seen") behaviours, $(($(date +%s) - began)) s"
done
exit "$result"
