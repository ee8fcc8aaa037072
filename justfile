# Short names for what a contributor does. `just` alone lists them; none hides anything: every
# recipe is a line you can type.

# list the recipes
default:
    @just --list

# everything that must hold before a change is merged
ci: lint
    .ci/run

# the tests that CI runs; `just test -1` runs only the quick ones, and `just test --all` runs everything
test *arguments:
    ./runtests.sh {{arguments}}

# 50 snapshots each of three databases under load, restored by restic and checked; 20 moves; `failover: 2m`
snapshots:
    RAPTOR_TEST_SNAPSHOTS=50 NEXTEST_PROFILE=long ./runtests.sh databases_under_load
    RAPTOR_TEST_MOVES=20 NEXTEST_PROFILE=long ./runtests.sh moves_and_a_drain
    RAPTOR_TEST_FAILOVER=120 NEXTEST_PROFILE=long ./runtests.sh container_of_an_owner_that_is_cut_off

# the cases of tests/compose under the Docker Compose in $COMPOSE: `record` its answers, or `verify` them
compose mode="verify" *cases:
    tests/compose/check.sh {{mode}} "${COMPOSE:-docker-compose}" {{cases}}

# upgrades to a build that really differs: another version, another protocol, new keys
two-builds:
    next=$(tests/support/second-build.sh) && RAPTOR_TEST_NEXT=$next ./runtests.sh ::upgrade::

# records what this version writes and answers, in tests/samples; once for each release
samples:
    cargo build --locked
    tests/samples/record.sh "${CARGO_TARGET_DIR:-target}"/*/debug/raptor

# opens the documentation in a browser; needs mdBook
book:
    mdbook serve --open docs

# regenerates the references of commands, settings and differences from Compose
reference:
    INSTA_UPDATE=always cargo test --locked --test it -- docs::reference documented_differences

# format and lints
lint:
    .ci/lint

# format the sources
fmt:
    cargo fmt --all

# the files of a release, in dist/: archive, Debian package, installer and checksums
dist target="":
    packaging/build.sh {{target}}

# the command line for a Mac compiles and links, without warnings; needs zig
cross-macos:
    packaging/cross.sh aarch64-apple-darwin clippy --locked --workspace -- -D warnings
    packaging/cross.sh aarch64-apple-darwin build --locked

# builds for ARM; then the tests of mesh and document, and a member among x86 ones, under qemu-user
cross-arm: (cross-linux "aarch64-unknown-linux-gnu") (cross-linux "armv7-unknown-linux-gnueabihf")

# the same for one target, without the longest simulations: an emulator is ten times as slow
cross-linux target:
    packaging/cross.sh {{target}} build --locked
    RAPTOR_DOCUMENT_HISTORIES=50 packaging/cross.sh {{target}} test --locked -p raptor-mesh -p raptor-store -- \
        --skip tests::scale:: --skip key_renewals_during_a_day
    cargo build --locked
    tests/support/mixed-cluster.sh "${CARGO_TARGET_DIR:-target}"/{"$(rustc --print host-tuple)",{{target}}}/debug/raptor

# measurements, each beside its floor: `just bench` runs all, `just bench startup` one
bench name="":
    cargo bench --locked {{ if name == "" { "" } else { "--bench " + name } }}

# whole agents under random commands and faults: see docs/internals/simulation.md
simulate-agents seeds="0..5000":
    SEEDS={{seeds}} cargo test --locked --profile simulation --test sim random

# puts old bugs back, and prints the seed with which the simulation finds each
mutants *patches:
    tests/sim/mutants/run.sh {{patches}}

# the long runs of the smaller simulations: many histories of the document, and a thousand members for an hour
simulate seeds="100000":
    RAPTOR_DOCUMENT_HISTORIES={{seeds}} cargo test --locked --profile simulation -p raptor-store -- document::convergence_tests
    cargo test --locked --profile simulation -p raptor-mesh -- --ignored a_thousand_members
    cargo bench --locked --profile simulation --bench members
