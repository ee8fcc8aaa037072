#!/usr/bin/env bash
# Builds the files of a release in dist/: an archive and a Debian package for each target, the installer,
# and the checksums of them all.
#
#   packaging/build.sh              for this host
#   packaging/build.sh TARGET...    for example aarch64-unknown-linux-gnu
#   packaging/build.sh --all        for the three Linux targets
#
# docs/internals/releases.md lists the tools that cross-compiling needs, and explains how to sign the checksums.
set -euo pipefail
cd "$(dirname "$0")/.."

LINUX_TARGETS=(x86_64-unknown-linux-gnu aarch64-unknown-linux-gnu armv7-unknown-linux-gnueabihf)

# These settings make the binary smaller, but they double the build time and need about 8 GB of memory.
export CARGO_PROFILE_RELEASE_LTO=fat CARGO_PROFILE_RELEASE_CODEGEN_UNITS=1
# The link-time pass runs at this level for all crates, including those that forward traffic.
export CARGO_PROFILE_RELEASE_OPT_LEVEL=s

fail() { printf 'build.sh: %s\n' "$1" >&2; exit 1; }

host=$(rustc -vV | sed -n 's/^host: //p')
version=$(cargo pkgid | sed 's/.*[@#]//')
target_directory=${CARGO_TARGET_DIR:-target}
manual=$target_directory/manual

case ${1:-} in
"") targets=("$host") ;;
--all) targets=("${LINUX_TARGETS[@]}") ;;
*) targets=("$@") ;;
esac

# Each build takes many minutes, so report a missing tool before the first build starts.
for target in "${targets[@]}"; do
    if [ "$target" = "$host" ]; then
        continue
    fi
    if [[ $target = *-apple-* ]]; then
        fail "a release for $target must be built on a Mac"
    fi
    packaging/cross.sh "$target" --check-tools
done

for target in "${targets[@]}"; do
    if [ "$target" = "$host" ]; then
        cargo build --locked --release --target "$target"
    else
        packaging/cross.sh "$target" build --locked --release
    fi
done

rm -rf "$manual"
# This uses the debug profile, because the tests have built most of it already.
cargo run --locked --quiet --example manual -- "$manual"

# The name of an archive has no version, so an archive from an earlier build would pass for a part of this release.
rm -f dist/raptor*
for target in "${targets[@]}"; do
    case $target in
    *-apple-*) system=macos ;;
    *) system=linux ;;
    esac
    packaging/archive.sh "$target_directory/$target/release/raptor" "${target%%-*}" "$version" "$manual" dist "$system"
done
packaging/index.sh dist
