#!/usr/bin/env bash
# Runs raptor's tests. docs/internals/testing.md describes the three tiers.
set -euo pipefail
cd "$(dirname "$0")"

usage() {
    cat <<'END'
Usage: ./runtests.sh [OPTION...] [NAME...]

Without arguments, runs everything that `cargo test` runs, and the end-to-end tests in tests/promises.txt.
With names, runs the tests of any tier whose names contain one of them.

  -1            Run only `cargo test`, which needs no root, Docker or network.
  --all         Run every test, and enforce limits on real time. This takes over an hour.
                The tests of the tutorial, images, SSH and modules run on both kinds of test host.
  --forky       Use only the second kind of test host: Debian forky, with the newest Docker, OpenSSH and sudo-rs.
                Without names, this selects the tests that --all runs on both kinds.
  --ignored     Run only those of the selected tests that `cargo test` ignores.
  --skip NAME   Do not run tests whose names contain NAME.
  --list        Print the selected tests instead of running them.
  --nocapture   Show the output of tests that pass.
  --yes         Install what the selected tests need without asking.
  --no-install  Install nothing.

The script prints what it will install, and asks first if it runs on a terminal. Tests whose requirements
are still missing are left out and listed. If the environment variable CI is set, that is a failure.
END
}

say() { printf '== %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }

TIER=default
INSTALL=ask
ONLY_LIST=no
ONLY_FORKY=no
NAMES=()
FILTERS=()        # Options of the test binaries that narrow the selection.
RUNNER_OPTIONS=() # Other options of the test binaries.
SELECTED=         # The full names of the tests to run, one per line.
IGNORED_TESTS=    # The full names of all tests that `cargo test` ignores, one per line.

parse_arguments() {
    while [ $# -gt 0 ]; do
        case $1 in
        -1) TIER=quick ;;
        --all) TIER=all ;;
        --forky) ONLY_FORKY=yes ;;
        --ignored) FILTERS+=(--ignored) ;;
        --skip) FILTERS+=(--skip "${2:?--skip needs a name}") && shift ;;
        --list) ONLY_LIST=yes ;;
        --nocapture) RUNNER_OPTIONS+=(--nocapture) ;;
        --yes) INSTALL=yes ;;
        --no-install) INSTALL=no ;;
        -h | --help) usage && exit ;;
        -*) fail "Unknown option $1. See ./runtests.sh --help." ;;
        *) NAMES+=("$1") ;;
        esac
        shift
    done
}

check_toolchain() {
    if ! have cargo && [ -r "${HOME:-/nowhere}/.cargo/env" ]; then
        . "$HOME/.cargo/env"
    fi
    have cargo || fail "cargo is missing. Install Rust from https://rustup.rs."
    have cc || fail "A C compiler is missing. On Debian or Ubuntu, run: apt-get install gcc libc6-dev"
    # The compiler prints a path if it finds the file, and the bare name otherwise.
    if [ "$(cc -print-file-name=libc.a)" = libc.a ]; then
        fail "The static C library is missing. Install libc6-dev (Debian, Ubuntu) or glibc-static (Fedora)."
    fi
}

# list_tests ARGUMENT...: prints the names of the tests that match these arguments of the test binaries.
list_tests() {
    cargo test --locked --quiet --tests -- --list "$@" | sed -n 's/: test$//p'
}

# with_prefix PREFIX...: prints the input lines that start with one of the prefixes.
with_prefix() {
    grep -f <(printf '^%s\n' "$@") || true
}

# among LINES: prints the input lines that are among LINES.
among() {
    grep -xFf <(printf '%s\n' "$1") || true
}

# without LINES: prints the input lines that are not among LINES.
without() {
    grep -vxFf <(printf '%s\n' "$1") || true
}

# Prints the selected tests that run on both kinds of test host.
tests_on_both_kinds() {
    # shellcheck disable=SC2086 # The value is a list of words.
    with_prefix $TESTS_ON_BOTH_KINDS <<<"$SELECTED"
}

select_tests() {
    local name promises prefix promised long_tier
    SELECTED=$(list_tests "${FILTERS[@]}" "${NAMES[@]}")
    IGNORED_TESTS=$(list_tests --ignored)

    if [ "$TIER" = quick ]; then
        SELECTED=$(without "$IGNORED_TESTS" <<<"$SELECTED")
    elif [ "$ONLY_FORKY" = yes ] && [ ${#NAMES[@]} = 0 ]; then
        SELECTED=$(tests_on_both_kinds)
    elif [ "$TIER" = default ] && [ ${#NAMES[@]} = 0 ]; then
        mapfile -t promises < <(grep -v -e '^#' -e '^$' tests/promises.txt)
        # Renaming a test must not remove it from CI unnoticed.
        for prefix in "${promises[@]}"; do
            grep -q "^$prefix" <<<"$IGNORED_TESTS" || fail "tests/promises.txt: no ignored test starts with $prefix"
        done
        promised=$(with_prefix "${promises[@]}" <<<"$IGNORED_TESTS")
        long_tier=$(without "$promised" <<<"$IGNORED_TESTS")
        SELECTED=$(without "$long_tier" <<<"$SELECTED")
    fi

    for name in "${NAMES[@]}"; do
        grep -qF -- "$name" <<<"$SELECTED" || fail "No selected test has \"$name\" in its name."
    done
    [ -n "$SELECTED" ] || fail "No test matches these arguments."
}

# Inserts the tests that were left out, the waits that nearly timed out and the start of each panic just above
# the runner's summary, because a CI service may keep only the end of the output.
annotate_summary() {
    LEFT_OUT=$LEFT_OUT awk '
        /^ *Summary \[/ { in_summary = 1 }
        in_summary { summary = summary $0 "\n"; next }
        / panicked at / { left = 8 }
        left > 0 { left--; if (++count <= 80) panics = panics substr($0, 1, 300) "\n" }
        { print; fflush() }
        END {
            while ((getline line <ENVIRON["RAPTOR_TEST_CLOSE_CALLS"]) > 0) print line
            printf "%s", ENVIRON["LEFT_OUT"]
            if (summary ~ /[1-9][0-9]* (failed|timed out)/) printf "%s", panics
            printf "%s", summary
        }'
}

run_selected_tests() {
    local runner=(cargo test --no-fail-fast) tests
    if cargo nextest --version >/dev/null 2>&1; then
        runner=(cargo nextest run)
    fi
    mapfile -t tests <<<"$SELECTED"

    say "Running ${#tests[@]} tests with ${runner[*]}, after $SECONDS s of preparation."
    "${runner[@]}" --locked --tests -- --include-ignored "${RUNNER_OPTIONS[@]}" --exact "${tests[@]}" 2>&1 |
        annotate_summary
}

run_selected_tests_on_forky() {
    say "The test hosts are Debian forky."
    RAPTOR_TEST_IMAGE=${RAPTOR_TEST_FORKY_IMAGE:-} NEXTEST_PROFILE=forky run_selected_tests
}

parse_arguments "$@"
. tests/support/requirements.sh
check_toolchain

say "Building the tests. This installs nothing."
cargo test --locked --tests --no-run >&2
select_tests

if [ "$ONLY_LIST" = yes ]; then
    printf '%s\n' "$SELECTED"
    exit
fi
if [ "$TIER" = quick ]; then
    exec cargo test --locked --no-fail-fast -- "${FILTERS[@]}" "${RUNNER_OPTIONS[@]}" "${NAMES[@]}"
fi
if [ "$TIER" = all ]; then
    export RAPTOR_TEST_TIME_LIMITS=1
fi

# Labels the containers and networks of this run.
RAPTOR_TEST_RUN=run-$$-$(date +%s)
# The tests append a line to this file when a wait takes more than half of its timeout.
RAPTOR_TEST_CLOSE_CALLS=$(mktemp)
export RAPTOR_TEST_RUN RAPTOR_TEST_CLOSE_CALLS

trap 'rm -f "$RAPTOR_TEST_CLOSE_CALLS"; clean_up_docker' EXIT
prepare_requirements

printf '%s' "$LEFT_OUT" >&2
if [ -n "$LEFT_OUT" ] && [ "${CI:-false}" != false ]; then
    fail "CI is set, so leaving tests out is a failure."
fi
[ -n "$SELECTED" ] || fail "None of the selected tests can run here."
if [ "$ONLY_FORKY" = yes ]; then
    run_selected_tests_on_forky
    exit
fi

status=0
run_selected_tests || status=$?
SELECTED=$(tests_on_both_kinds)
if [ "$TIER" = all ] && [ -n "$SELECTED" ]; then
    : >"$RAPTOR_TEST_CLOSE_CALLS"
    run_selected_tests_on_forky || exit
    [ "$status" = 0 ] || say "The tests have passed on Debian forky, but the first run above has failed."
fi
exit "$status"
