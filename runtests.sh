#!/usr/bin/env bash
# All tests of raptor.
#
#   ./runtests.sh                unit tests and end-to-end tests
#   ./runtests.sh -1             without the end-to-end tests
#   ./runtests.sh --hypervisors  only the tests with emulated processors, which the others leave out
#   ./runtests.sh [-1] NAME      only tests whose name contains NAME
#   ./runtests.sh [-1] ARG...    any arguments of the test runner that may follow its `--`
#
# What the tests need and this computer lacks is installed (Debian, Ubuntu; as root or through a
# sudo that asks nothing). What cannot be had is left out by name and listed at the end. Only what
# this script started is stopped again. Everything but the tests' own summary goes before it.
set -euo pipefail
cd "$(dirname "$0")"
PATH=$PATH:/usr/sbin:/sbin

SCOPE=all
case ${1:-} in
-1) SCOPE=unit && shift ;;
--hypervisors) SCOPE=hypervisors && shift ;;
esac

RAPTOR_TEST_RUN=run-$$-$(date +%s)
export RAPTOR_TEST_RUN
# The tests write here which of their waits took over half of the timeout.
RAPTOR_TEST_CLOSE_CALLS=$(mktemp)
export RAPTOR_TEST_CLOSE_CALLS
export CARGO_TERM_COLOR=${CARGO_TERM_COLOR:-auto}

LEFT_OUT=()          # one line each: what, and why
FILTER=()            # arguments of the test runner
TARGETS=(--locked --workspace --lib --bins --tests)
BUILD_PID=           # of the compiler, while it runs in the background
STATE_FILE=          # of the Docker engine, when it was asked for
ENGINE_WAS_THERE=yes # so it is not ours to stop

# What the end-to-end tests run: PROGRAM PACKAGE TESTS...
PROGRAMS=(
    "ssh openssh-client e2e::loopback:: e2e::hosts:: e2e::browser::docker::"
    "sshd openssh-server e2e::loopback::"
    "git git e2e::modules::"
    "chromium chromium e2e::browser::"
    "chromedriver chromium-driver e2e::browser::"
    "ip iproute2 e2e::namespaces::"
    "yggdrasil yggdrasil e2e::namespaces::external::"
    "miniupnpd miniupnpd-nftables e2e::namespaces::port_mapping::"
    "tcpdump tcpdump e2e::namespaces::no_plaintext::"
    "pebble pebble e2e::namespaces::certificates::"
    "nginx nginx-light e2e::namespaces::caches::"
    "ping iputils-ping e2e::namespaces::external:: e2e::namespaces::interface::"
    "nft nftables e2e::namespaces::interface:: e2e::namespaces::topologies:: e2e::namespaces::chaos::
        e2e::namespaces::path_mtu:: e2e::namespaces::privacy:: e2e::namespaces::nat::
        e2e::namespaces::port_mapping:: e2e::namespaces::bans:: e2e::hosts::relay:: e2e::hosts::dns::"
    "age age e2e::secrets::age_itself"
    "restic restic e2e::copies:: e2e::hosts::copies::databases"
    "curl curl e2e::port_forwarding:: e2e::install:: e2e::services::routes::"
    "wget wget e2e::install::"
    "dpkg dpkg e2e::install::debian_package"
    "jq jq e2e::hosts::driver_plugin::"
    "vagrant vagrant e2e::hosts::vagrant::"
    "cloud-init cloud-init cloud_init"
)

say() { printf '== %s\n' "$*" >&2; }
fail() { say "$@"; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }

# leave_out WHY PATTERN...: excludes the tests whose names contain a pattern.
leave_out() {
    local why=$1 pattern
    shift
    LEFT_OUT+=("${*:+$*: }$why")
    for pattern in "$@"; do
        FILTER+=(--skip "$pattern")
    done
}

# Runs a command as root; fails where that would need a password.
as_root() {
    if [ "$(id -u)" = 0 ]; then "$@"; else have sudo && sudo -n "$@"; fi
}

# install PACKAGE...: 0 when they are there afterwards.
install() {
    have apt-get && as_root true 2>/dev/null || return 1
    say "installing $*"
    as_root env DEBIAN_FRONTEND=noninteractive apt-get -qq update >&2 &&
        as_root env DEBIAN_FRONTEND=noninteractive \
            apt-get -qq install -y --no-install-recommends "$@" >&2
}

# need PROGRAM PACKAGE: 0 when the program is there afterwards.
need() { have "$1" || { install "$2" && have "$1"; }; }

stop_what_we_started() {
    local status=$? id
    trap - EXIT INT TERM
    rm -f "$RAPTOR_TEST_CLOSE_CALLS"
    [ -z "$BUILD_PID" ] || kill "$BUILD_PID" 2>/dev/null || true
    if have docker && [ -n "$STATE_FILE" ]; then
        # A test that was killed could not take its hosts away.
        for id in $(docker ps -aq --filter "label=raptor.test.run=$RAPTOR_TEST_RUN" 2>/dev/null); do
            docker rm -fv "$id" >/dev/null 2>&1 || true
        done
        for id in $(docker network ls -q --filter "label=raptor.test.run=$RAPTOR_TEST_RUN" 2>/dev/null); do
            docker network rm "$id" >/dev/null 2>&1 || true
        done
        [ "$ENGINE_WAS_THERE" = yes ] || as_root tests/support/docker.sh stop >/dev/null 2>&1 || true
    fi
    exit "$status"
}

check_toolchain() {
    if ! have cargo && [ -r "${HOME:-/nowhere}/.cargo/env" ]; then
        # shellcheck disable=SC1091
        . "$HOME/.cargo/env"
    fi
    have cargo || fail "cargo is missing: install a Rust toolchain (https://rustup.rs), then run this again"
    need cc gcc || fail "no C compiler, which Rust links with: apt-get install gcc libc6-dev"
    # The compiler answers with a path when it knows the file, else with the bare name.
    if [ "$(cc -print-file-name=libc.a)" = libc.a ]; then
        install libc6-dev || fail "no static C library: apt-get install libc6-dev"
    fi
}

# Installs the missing programs; each one that cannot be had takes its tests out.
prepare_programs() {
    local entry words missing=() had_nginx=yes
    have nginx || had_nginx=no
    for entry in "${PROGRAMS[@]}"; do
        read -ra words <<<"${entry//$'\n'/ }"
        have "${words[0]}" || missing+=("${words[1]}")
    done
    # All at once is much quicker. If one package is unknown here, that fails, and `need` tries each.
    [ ${#missing[@]} = 0 ] || install "${missing[@]}" || true
    for entry in "${PROGRAMS[@]}"; do
        read -ra words <<<"${entry//$'\n'/ }"
        need "${words[0]}" "${words[1]}" ||
            leave_out "no ${words[0]}, and ${words[1]} could not be installed" "${words[@]:2}"
    done
    # Its package starts a web server, now and at each boot. The tests need only the program.
    if [ "$had_nginx" = no ] && have nginx; then
        as_root update-rc.d nginx disable >&2 || say "nginx is installed, and may start at the next boot"
        as_root service nginx stop >&2 || say "nginx is installed, and may be running"
    fi
}

# An EC2 that others wrote. Where Python has no venv its package is installed.
prepare_moto() {
    local folder
    have moto_server || python3 -c 'import ensurepip' 2>/dev/null || install python3-venv || true
    if folder=$(as_root tests/support/moto.sh); then
        PATH=$PATH:$folder
    else
        leave_out "moto could not be installed (see above)" e2e::moto::
    fi
}

prepare_nomad() {
    if RAPTOR_TEST_NOMAD=$(as_root tests/support/nomad.sh); then
        export RAPTOR_TEST_NOMAD
    else
        leave_out "Nomad could not be installed with micromamba (see above)" e2e::hosts::orchestrators::nomad
    fi
}

# The checker of the page's accessibility. npm is needed only to fetch it, and only once.
prepare_axe() {
    if RAPTOR_TEST_AXE=$(tests/support/axe.sh 2>/dev/null || { need npm npm && tests/support/axe.sh; }); then
        export RAPTOR_TEST_AXE
    else
        leave_out "axe-core could not be fetched with npm (see above)" e2e::browser::accessibility::
    fi
}

prepare_docker() {
    local image
    ENGINE_WAS_THERE=no
    if tests/support/docker.sh status >/dev/null 2>&1; then ENGINE_WAS_THERE=yes; fi
    if [ "$ENGINE_WAS_THERE" = no ] && ! as_root true 2>/dev/null; then
        leave_out "no Docker engine answers, and only root may start one" e2e::hosts:: docker
        return
    fi
    if [ "$ENGINE_WAS_THERE" = yes ]; then
        STATE_FILE=none
    elif ! STATE_FILE=$(as_root tests/support/docker.sh start); then
        leave_out "the Docker engine could not be started (see above)" e2e::hosts:: docker
        STATE_FILE=
        return
    fi
    if ! docker version >/dev/null 2>&1; then
        leave_out "the Docker engine does not let $(id -un) in" e2e::hosts:: docker
        return
    fi
    if [ -z "${RAPTOR_TEST_IMAGE:-}" ]; then
        if ! image=$(as_root env ${DOCKER_HOST:+DOCKER_HOST="$DOCKER_HOST"} tests/support/base-image.sh); then
            leave_out "the image of the tests' hosts could not be built (see above)" e2e::hosts:: docker
            return
        fi
        RAPTOR_TEST_IMAGE=$image
        export RAPTOR_TEST_IMAGE
    fi
    say "Docker engine answers; hosts boot from $RAPTOR_TEST_IMAGE"
}

# A computer with libvirt and LXC, as a container. Its tests were asked for, so none is left out.
prepare_hypervisors() {
    [ -n "${RAPTOR_TEST_IMAGE:-}" ] || fail "the tests of hypervisors need Docker: ${LEFT_OUT[*]}"
    need mmdebstrap mmdebstrap || fail "no mmdebstrap: apt-get install mmdebstrap"
    need strip binutils || fail "no strip: apt-get install binutils"
    if [ -z "${RAPTOR_TEST_HYPERVISORS:-}" ]; then
        RAPTOR_TEST_HYPERVISORS=$(as_root env ${DOCKER_HOST:+DOCKER_HOST="$DOCKER_HOST"} \
            tests/support/hypervisors-image.sh) || fail "the image with libvirt and LXC could not be built"
        export RAPTOR_TEST_HYPERVISORS
    fi
    say "libvirt and LXC come from $RAPTOR_TEST_HYPERVISORS"
}

# Known vulnerabilities need cargo-deny and its database; the tests ask it only offline.
prepare_advisories() {
    if ! cargo deny --version >/dev/null 2>&1; then
        leave_out "cargo-deny is not installed: advisories are not checked (licences and duplicates are)"
    elif ! timeout 120 cargo deny fetch db >/dev/null 2>&1 && [ ! -d "${CARGO_HOME:-$HOME/.cargo}/advisory-dbs" ]; then
        leave_out "the advisory database cannot be reached: advisories are not checked"
    fi
}

# Puts a list, the close calls and the start of each panic before the runner's closing lines, which end the
# output. A CI service may keep only that end.
insert_list() {
    awk -v list="$1" '
        /^ *Summary \[/ || /^test result:/ { printf "%s", held; held = ""; holding = 1 }
        holding { held = held $0 "\n"; next }
        / panicked at / { left = 8 }
        left > 0 { left--; if (++count <= 80) panics = panics substr($0, 1, 300) "\n" }
        { print; fflush() }
        END {
            while ((getline line <ENVIRON["RAPTOR_TEST_CLOSE_CALLS"]) > 0) print line
            if (list != "") print list
            if (held ~ /[1-9][0-9]* (failed|timed out)/) printf "%s", panics
            printf "%s", held
        }'
}

run_tests() {
    local runner=(cargo test --no-fail-fast) list=''
    if cargo nextest --version >/dev/null 2>&1; then
        runner=(cargo nextest run)
    fi
    [ ${#LEFT_OUT[@]} = 0 ] || list=$(printf 'left out: %s\n' "${LEFT_OUT[@]}")
    say "${runner[*]} ${TARGETS[*]} -- $*"
    [ -z "$list" ] || printf '%s\n' "$list" >&2
    "${runner[@]}" "${TARGETS[@]}" -- "$@" 2>&1 | insert_list "$list"
}

trap stop_what_we_started EXIT INT TERM
check_toolchain
# Packages and images mostly wait for the network and the disk, so the compiler works meanwhile.
say "building the tests"
cargo test --no-run --quiet "${TARGETS[@]}" >&2 &
BUILD_PID=$!
case $SCOPE in
all)
    prepare_programs
    prepare_moto
    prepare_nomad
    prepare_axe
    prepare_docker
    leave_out "they emulate processors and take ten minutes: ./runtests.sh --hypervisors" \
        e2e::hosts::hypervisors::
    leave_out "the same tests run here with fewer members: just simulate" \
        a_thousand_members_that_start among_a_thousand_members
    FILTER+=(--include-ignored)
    ;;
hypervisors)
    need ssh openssh-client || fail "no ssh: apt-get install openssh-client"
    prepare_docker
    prepare_hypervisors
    FILTER+=(--include-ignored e2e::hosts::hypervisors::)
    ;;
esac
prepare_advisories
wait "$BUILD_PID" || fail "the tests could not be built (see above)"
BUILD_PID=
say "ready after $SECONDS s"
run_tests "${FILTER[@]}" "$@"
