#!/bin/sh
# Smoke-tests the CLI on a Mac that has neither Docker nor a Linux machine.
#
#   tests/support/macos-smoke.sh BINARY
set -eu

program=$1
RAPTOR_HOME=$(mktemp -d)
export RAPTOR_HOME
trap 'rm -rf "$RAPTOR_HOME"' EXIT

# expect works|fails TEXT ARGUMENTS...
expect() {
    wanted=$1 text=$2
    shift 2
    if output=$("$program" "$@" 2>&1 </dev/null); then result=works; else result=fails; fi
    case $result:$output in
        "$wanted":*"$text"*) ;;
        *) printf 'raptor %s: %s, with:\n%s\nwanted: %s, with "%s"\n' "$*" "$result" "$output" "$wanted" "$text" >&2; exit 1 ;;
    esac
}

expect works macos version
expect works docker config get default_compute_type
# Without an engine, the dry run prints its plan and then fails.
if docker info >/dev/null 2>&1; then planned=works; else planned=fails; fi
expect "$planned" docker-1 spawn --dry-run
expect fails 'a Mac cannot be a member' spawn --compute-type local
expect fails 'a Mac cannot be a member' join root@example.invalid
expect fails 'a Mac cannot be a member' agent run
# Starts the real ssh, with its control socket.
expect fails 'refused' --connect root@127.0.0.1:1 members
echo 'the command line works'
