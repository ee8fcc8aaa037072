#!/usr/bin/env bash
# Builds the files of a release for one target, in dist/.
#
#   packaging/build.sh [TARGET]     for example aarch64-unknown-linux-gnu; default: this computer's
set -euo pipefail
cd "$(dirname "$0")/.."

host=$(rustc -vV | sed -n 's/^host: //p')
target=${1:-$host}
version=$(cargo pkgid | sed 's/.*[@#]//')
if [ "$target" != "$host" ]; then
    # Debian's name of the C compiler for another architecture, such as aarch64-linux-gnu-gcc.
    variable=${target^^}
    export "CARGO_TARGET_${variable//-/_}_LINKER=${target/-unknown/}-gcc"
fi

cargo build --locked --release --target "$target"
rm -rf target/manual
# The debug profile, because the tests have built most of this already.
cargo run --locked --quiet --example manual -- target/manual
packaging/archive.sh "target/$target/release/raptor" "${target%%-*}" "$version" target/manual dist
packaging/index.sh dist
