#!/usr/bin/env bash
# Puts old bugs back, one at a time, and prints the first seed with which the simulation finds each.
#
# Usage: tests/sim/mutants/run.sh [NUMBER...]
#
# All patches are applied to a copy of the work tree, which is built once. The environment variable MUTANT then
# switches one bug on. JOBS limits how many mutants run at once.
set -euo pipefail

export SEEDS_MAX=200
MISSES_MAX=1

cd "$(dirname "$0")/../../.."
patches=("$PWD"/tests/sim/mutants/*.patch)

# A patch is named after its mutants, such as 02-03-some-bug.patch.
mapfile -t known < <(basename --multiple "${patches[@]}" | grep -oE '^([0-9]{2}-)+' | grep -oE '[0-9]+')
mutants=("$@")
for mutant in "${mutants[@]}"; do
    if [[ ! $mutant =~ ^[0-9]{2}$ || " ${known[*]} " != *" $mutant "* ]]; then
        echo "There is no mutant $mutant. Choose from: ${known[*]}" >&2
        exit 2
    fi
done
if [ $# -eq 0 ]; then
    mutants=("${known[@]}")
else
    MISSES_MAX=0
fi

CARGO_TARGET_DIR=$(realpath --canonicalize-missing "${CARGO_TARGET_DIR:-target/mutants}")
# Most mutants need few seeds, so a quick build matters more than a fast binary.
export CARGO_TARGET_DIR CARGO_INCREMENTAL=1 CARGO_PROFILE_SIMULATION_OPT_LEVEL=1

scratch=$(mktemp -d)
trap 'rm -rf "$scratch"' EXIT

# Cargo compares modification times, so only the files whose content has changed may be written.
update_copy() {
    mkdir -p "$scratch/source" "$1"
    git ls-files -z --cached --others --exclude-standard |
        rsync --from0 --files-from=- --ignore-missing-args --links . "$scratch/source"
    (cd "$scratch/source" && git init --quiet && git apply "${patches[@]}")
    rsync --recursive --links --checksum --delete --exclude=/.git "$scratch/source/" "$1"
}

# Prints the violation of the seed $2 under the mutant $1, or nothing if the seed passes.
violation() {
    local output
    if ! output=$(MUTANT=$1 SEEDS=$2..$(($2 + 1)) "$SIMULATION" random_histories 2>&1); then
        grep -m1 -oP "history $2: \K.*" <<<"$output" || echo "the test binary has failed"
    fi
}

# Prints one line about the mutant $1.
hunt() {
    local seed found unpatched
    for ((seed = 0; seed < SEEDS_MAX; seed++)); do
        found=$(violation "$1" "$seed")
        if [ -z "$found" ]; then
            continue
        fi

        unpatched=$(violation none "$seed")
        if [ -n "$unpatched" ]; then
            echo "$1: seed $seed fails even without a mutant: $unpatched"
        else
            echo "$1: found by seed $seed: $found"
        fi
        return
    done
    echo "$1: not found"
}

update_copy "$CARGO_TARGET_DIR/mutants-source"
cd "$CARGO_TARGET_DIR/mutants-source"
SIMULATION=$(cargo test --locked --profile simulation --test sim --no-run --message-format=json-render-diagnostics |
    grep -oP '"executable":"\K[^"]*/sim-[^"/]*(?=")')

export SIMULATION
export -f violation hunt
# shellcheck disable=SC2016 # The inner shell expands $1.
printf '%s\n' "${mutants[@]}" |
    xargs --max-args=1 --max-procs="${JOBS:-$(nproc)}" bash -c 'hunt "$1"' hunt | tee "$scratch/results"

found=$(grep -c '^[0-9]*: found by' "$scratch/results" || true)
echo "$found of ${#mutants[@]} mutants were found within $SEEDS_MAX seeds."
if grep -q '^[0-9]*: seed ' "$scratch/results" || ((found < ${#mutants[@]} - MISSES_MAX)); then
    exit 1
fi
