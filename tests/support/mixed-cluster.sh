#!/usr/bin/env bash
# Runs a cluster in which one member is an ARM program under qemu-user, beside two of this computer.
#
#   tests/support/mixed-cluster.sh ARM_PROGRAM [NATIVE_PROGRAM]
#
# Without NATIVE_PROGRAM, cargo builds one. It needs qemu-user, curl, jq, Python and Linux 6.7 or later: the
# kernel learns to run ARM programs only in a user namespace, so nothing changes for the rest of the computer.
set -euo pipefail

say() { printf '== %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

if [ "${1:-}" != --inside ]; then
    arm=$(realpath "${1:?usage: $0 ARM_PROGRAM [NATIVE_PROGRAM]}")
    native=${2:-$(cargo build --locked --bin raptor --message-format=json | jq -r '.executable // empty')}
    # The namespace of processes ends all members when this script ends.
    exec unshare --map-root-user --mount --net --pid --kill-child --mount-proc \
        "$0" --inside "$arm" "$(realpath "$native")"
fi
arm=$2 native=$3

# `e_machine` of the ELF header.
case $(od -An -tx1 -j18 -N1 "$arm" | tr -d ' ') in
b7) emulator=qemu-aarch64 machine='\xb7' ;;
28) emulator=qemu-arm machine='\x28' ;;
*) fail "$arm is not a program for ARM" ;;
esac
emulator=$(command -v "$emulator") || fail "no $emulator: apt-get install qemu-user"

work=$(mktemp -d)
mkdir "$work/binfmt"
mount -t binfmt_misc none "$work/binfmt" || fail "this needs Linux 6.7 or later"
trap 'umount "$work/binfmt"; rm -rf "$work"' EXIT
printf '%s' ":arm:M:18:$machine\\x00::$emulator:" >"$work/binfmt/register"
ip link set lo up
cd "$work"
export RAPTOR_HOME=$work/home RAPTOR_YES=1

# wait_until WHAT COMMAND...
wait_until() {
    local what=$1 deadline=$((SECONDS + 120))
    shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "after 120 s: $what"
        sleep 0.5
    done
}
# ask NAME ARGUMENT...: a command that talks to the agent of this member.
ask() {
    local socket
    socket=$(find "$RAPTOR_HOME" -type s -path "*/$1/*" -name agent.sock)
    shift
    "$native" --connect "unix:$socket" "$@"
}
has_limit() { [ "$(ask "$1" config get fleet.max)" = "$2" ]; }

say "an ARM member founds the cluster, and two others join"
"$arm" -q spawn --name pi
"$native" -q spawn --count 2
# shellcheck disable=SC2016 # The member's shell expands it.
"$native" exec --on pi -- sh -c 'readlink /proc/$PPID/exe' | grep qemu || fail "pi is not emulated"
"$native" exec -- true
"$arm" exec -- true

say "the document travels both ways"
ask pi config set fleet.max 7
wait_until "local-1 lacks what pi wrote" has_limit local-1 7
ask local-1 config set fleet.max 8
wait_until "pi lacks what local-1 wrote" has_limit pi 8

say "pi opens a secret that another member sealed"
printf 'sesame' | ask local-1 secret set door
wait_until "pi cannot open the secret" ask pi secret get door
[ "$(ask pi secret get door)" = sesame ] || fail "pi reads another secret"

say "a stream from pi carries 4 MiB unchanged"
head -c 4M /dev/urandom >sent
ask local-1 cp "pi:$work/sent" received
cmp sent received

say "the ARM gateway serves a task"
cat >compose.yaml <<END
services:
  web:
    provider:
      type: process
      options: {command: "python3 -m http.server \$\$PORT --directory $work"}
    user: "$(id -u)"
    ports: ["8080:80"]
    x-machines: [pi]
END
"$arm" deploy --app mixed
curl -fsS http://127.0.0.1:8080/sent | cmp - sent

"$native" status
"$native" destroy --all
say "passed"
