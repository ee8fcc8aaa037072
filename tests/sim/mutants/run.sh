#!/usr/bin/env bash
# Puts old bugs back, one at a time, and prints the first seed with which the simulation finds each.
#
# Usage: tests/sim/mutants/run.sh [PATCH...]
#
# The patches are applied to a copy of the last commit, so the work tree never changes.
set -euo pipefail

SEEDS_MAX=200
BATCH=8

here=$(cd "$(dirname "$0")" && pwd)
[ $# -gt 0 ] || set -- "$here"/*.patch
mapfile -t patches < <(realpath -e "$@")
cd "$here/../../.."

# Each patch needs a build, so a quick build matters more than a fast binary.
export CARGO_TARGET_DIR=${CARGO_TARGET_DIR:-$PWD/target/mutants}
export CARGO_INCREMENTAL=1 CARGO_PROFILE_SIMULATION_OPT_LEVEL=1

copy=$(mktemp -d)
trap 'rm -rf "$copy"' EXIT
# Cargo compares modification times, and its last build had a patch.
git archive HEAD | tar --extract --touch --directory "$copy"
cd "$copy"

simulate() { cargo test --locked --quiet --profile simulation --test sim "$@"; }

# Prints the violation of the lowest failing seed, or nothing.
first_violation() {
    local start output
    simulate --no-run >&2 || return
    for ((start = 0; start < SEEDS_MAX; start += BATCH)); do
        if ! output=$(SEEDS=$start..$((start + BATCH)) simulate random_histories 2>&1); then
            grep '^history ' <<<"$output" | sort -k2n | sed -n 1p
            return
        fi
    done
}

violation=$(first_violation)
if [ -n "$violation" ]; then
    echo "The simulation fails without any patch: $violation" >&2
    exit 1
fi

for patch in "${patches[@]}"; do
    git apply "$patch"
    violation=$(first_violation)
    echo "$(basename "$patch" .patch): ${violation:-not found}"
    git apply --reverse "$patch"
done
