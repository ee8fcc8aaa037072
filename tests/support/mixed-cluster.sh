#!/usr/bin/env bash
# Runs a cluster with one member for each ARM binary, under qemu-user, beside two native members. It then upgrades
# all members together.
#
#   tests/support/mixed-cluster.sh NATIVE_BINARY ARM_BINARY...
#
# The script needs qemu-user, curl, jq, Python and Linux 6.7 or later. It registers the emulators in a user
# namespace, so nothing changes for the rest of the host.
set -euo pipefail

say() { printf '== %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }

if [ "${1:-}" != --inside ]; then
    [ $# -ge 2 ] || fail "usage: $0 NATIVE_BINARY ARM_BINARY..."
    mapfile -t binaries < <(realpath "$@")
    # The PID namespace terminates all members when this script exits.
    exec unshare --map-root-user --mount --net --pid --kill-child --mount-proc "$0" --inside "${binaries[@]}"
fi
native=$2
arm_binaries=("${@:3}")

work=$(mktemp -d)
mkdir "$work/binfmt"
mount -t binfmt_misc none "$work/binfmt" || fail "this needs Linux 6.7 or later"
trap 'umount "$work/binfmt"; rm -rf "$work"' EXIT
ip link set lo up
cd "$work"
export RAPTOR_HOME=$work/home RAPTOR_YES=1

# architecture_of BINARY: prints raptor's name for the architecture in the field `e_machine` of the ELF header.
architecture_of() {
    case $(od -An -tx1 -j18 -N1 "$1" | tr -d ' ') in
    b7) echo aarch64 ;;
    28) echo armv7 ;;
    *) fail "$1 is not a binary for ARM" ;;
    esac
}

# register_emulator ARCHITECTURE: makes the kernel run the binaries of this architecture under qemu-user.
register_emulator() {
    local emulator machine
    case $1 in
    aarch64) emulator=qemu-aarch64 machine='\xb7' ;;
    armv7) emulator=qemu-arm machine='\x28' ;;
    esac
    emulator=$(command -v "$emulator") || fail "qemu-user is missing: apt-get install qemu-user"
    printf '%s' ":$1:M:18:$machine\\x00::$emulator:" >"$work/binfmt/register"
}

# wait_until WHAT COMMAND...
wait_until() {
    local what=$1 deadline=$((SECONDS + 120))
    shift
    until "$@" >/dev/null 2>&1; do
        [ "$SECONDS" -lt "$deadline" ] || fail "after 120 s: $what"
        sleep 0.5
    done
}

# ask MEMBER ARGUMENT...: runs a command that talks to the agent of this member.
ask() {
    local socket
    socket=$(find "$RAPTOR_HOME" -type s -path "*/$1/*" -name agent.sock)
    shift
    "$native" --connect "unix:$socket" "$@"
}

has_limit() { [ "$(ask "$1" config get fleet.max)" = "$2" ]; }

# agent_command MEMBER: prints the command line of the member's agent, which includes the emulator.
agent_command() {
    # shellcheck disable=SC2016 # The member's shell expands the variable.
    "$native" exec --on "$1" -o json -- sh -c 'tr "\0" " " </proc/$PPID/cmdline' | jq -r .stdout
}

# check_member MEMBER BINARY PORT: checks that data crosses the boundary between the architectures unchanged.
check_member() {
    local member=$1 binary=$2 port=$3
    [[ $(agent_command "$member") = *qemu* ]] || fail "$member is not emulated"
    "$binary" exec -- true

    say "$member: the document is replicated in both directions"
    ask "$member" config set fleet.max 7
    wait_until "local-1 lacks what $member wrote" has_limit local-1 7
    ask local-1 config set fleet.max 8
    wait_until "$member lacks what local-1 wrote" has_limit "$member" 8

    say "$member: decrypts a secret that another member has encrypted"
    printf 'sesame' | ask local-1 secret set "door-$member"
    wait_until "$member cannot decrypt the secret" ask "$member" secret get "door-$member"
    [ "$(ask "$member" secret get "door-$member")" = sesame ] || fail "$member reads a different secret"

    say "$member: a stream carries 4 MiB unchanged"
    ask local-1 cp "$member:$work/sent" received
    cmp sent received

    say "$member: runs a task"
    cat >compose.yaml <<END
services:
  web:
    provider:
      type: process
      options: {command: "python3 -m http.server \$\$PORT --directory $work"}
    user: "$(id -u)"
    ports: ["$port:80"]
    x-machines: [$member]
END
    "$binary" deploy --app "$member"
    curl -fsS "http://127.0.0.1:$port/sent" | cmp - sent
}

# next_build BINARY NAME: copies the binary to next-NAME, and changes a byte in the padding of its ELF header.
# raptor identifies a build by its SHA-256, so the copy counts as another build.
next_build() {
    cp "$1" "next-$2"
    printf '\1' | dd of="next-$2" bs=1 seek=15 conv=notrunc status=none
}

# runs_binary MEMBER BINARY: checks that the member's agent has mapped a file with the contents of BINARY.
runs_binary() {
    local mapped
    # shellcheck disable=SC2016 # The member's shell expands the variable.
    mapped=$("$native" exec --on "$1" -o json -- sh -c 'grep -m1 -o "/.*/releases/.*/raptor$" /proc/$PPID/maps' |
        jq -r .stdout)
    cmp -s "$mapped" "$2"
}

say "an ARM member founds the cluster, and the others join"
members=()
for binary in "${arm_binaries[@]}"; do
    # Each ARM member is named after its architecture.
    member=$(architecture_of "$binary")
    register_emulator "$member"
    "$binary" -q spawn --name "$member"
    members+=("$member")
done
"$native" -q spawn --count 2
"$native" members

head -c 4M /dev/urandom >sent
for index in "${!members[@]}"; do
    check_member "${members[index]}" "${arm_binaries[index]}" $((8080 + index))
done

say "all members are upgraded together"
next_build "$native" native
upgrade_options=(--to next-native)
for index in "${!members[@]}"; do
    next_build "${arm_binaries[index]}" "${members[index]}"
    upgrade_options+=(--to "next-${members[index]}")
done
"$native" upgrade "${upgrade_options[@]}"

for member in local-1 local-2; do
    runs_binary "$member" next-native || fail "$member does not run the new binary"
done
for index in "${!members[@]}"; do
    member=${members[index]}
    runs_binary "$member" "next-$member" || fail "$member does not run the new binary"
    curl -fsS "http://127.0.0.1:$((8080 + index))/sent" | cmp - sent
done

"$native" status
"$native" destroy --all
say "passed"
