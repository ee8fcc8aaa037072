# Shortcuts for common development tasks. Run `just` to list them.
# Every recipe consists of plain commands that you can also type yourself.

# list the recipes
default:
    @just --list

# run all checks that must pass before a change is merged
ci:
    .ci/run

# run the tests that CI runs; `just test -1` runs only the quick ones, and `just test --all` runs everything
test *arguments:
    ./runtests.sh {{arguments}}

# run long volume tests: 50 snapshots each of three busy databases, restored by restic; 20 moves; `failover: 2m`
snapshots:
    RAPTOR_TEST_SNAPSHOTS=50 NEXTEST_PROFILE=long ./runtests.sh databases_under_load
    RAPTOR_TEST_MOVES=20 NEXTEST_PROFILE=long ./runtests.sh moves_and_a_drain
    RAPTOR_TEST_FAILOVER=120 NEXTEST_PROFILE=long ./runtests.sh container_of_an_owner_that_is_cut_off
    RAPTOR_TEST_CUTS=20 NEXTEST_PROFILE=long ./runtests.sh app_runs_on_the_server_whenever

# run the cases in tests/compose with the Docker Compose in $COMPOSE, and `record` or `verify` the results
compose mode="verify" *cases:
    tests/compose/check.sh {{mode}} "${COMPOSE:-docker-compose}" {{cases}}

# test upgrades to a second build that has another version, another protocol and new keys
two-builds:
    next=$(tests/support/second-build.sh) && RAPTOR_TEST_NEXT=$next ./runtests.sh ::upgrade::

# record this version's files and responses in tests/samples; run once for each release
samples:
    cargo build --locked
    tests/samples/record.sh "${CARGO_TARGET_DIR:-target}"/*/debug/raptor

# open the documentation in a browser; needs mdBook
book:
    mdbook serve --open docs

# regenerate the reference pages for commands, settings and differences from Compose
reference:
    INSTA_UPDATE=always cargo test --locked --test it -- docs::reference documented_differences

# check the formatting and run the linters
lint:
    .ci/lint

# format the sources
fmt:
    cargo fmt --all

# build the release files in dist/: archive, Debian package, installer and checksums
dist target="":
    packaging/build.sh {{target}}

# check that the CLI compiles and links for macOS without warnings; needs zig
cross-macos:
    packaging/cross.sh aarch64-apple-darwin clippy --locked --workspace -- -D warnings
    packaging/cross.sh aarch64-apple-darwin build --locked

# build for ARM, then use qemu-user to test the mesh, the document, and an ARM member in an x86 cluster
cross-arm: (cross-linux "aarch64-unknown-linux-gnu") (cross-linux "armv7-unknown-linux-gnueabihf")

# like cross-arm, for one target; skips the longest simulations, because emulation is ten times slower
cross-linux target:
    packaging/cross.sh {{target}} build --locked
    RAPTOR_DOCUMENT_HISTORIES=50 packaging/cross.sh {{target}} test --locked -p raptor-mesh -p raptor-store -- \
        --skip tests::scale:: --skip key_renewals_during_a_day
    cargo build --locked
    tests/support/mixed-cluster.sh "${CARGO_TARGET_DIR:-target}"/{"$(rustc --print host-tuple)",{{target}}}/debug/raptor

# run benchmarks and compare each with its baseline; `just bench` runs all, `just bench startup` runs one
bench name="":
    cargo bench --locked {{ if name == "" { "" } else { "--bench " + name } }}

# simulate whole agents under random commands and faults; see docs/internals/simulation.md
simulate-agents seeds="0..5000":
    SEEDS={{seeds}} cargo test --locked --profile simulation --test sim random

# reintroduce old bugs, and print the seed with which the simulation finds each bug
mutants *numbers:
    tests/sim/mutants/run.sh {{numbers}}

# run the smaller simulations at length: many document histories, and a thousand members for an hour
simulate seeds="100000":
    RAPTOR_DOCUMENT_HISTORIES={{seeds}} cargo test --locked --profile simulation -p raptor-store -- document::convergence_tests
    cargo test --locked --profile simulation -p raptor-mesh -- --ignored a_thousand_members
    cargo bench --locked --profile simulation --bench members
