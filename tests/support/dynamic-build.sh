#!/bin/sh
# Usage: dynamic-build.sh FILE
#
# Links raptor dynamically, as `cargo install --git` does, and writes the binary to FILE. The static binary and the
# compiled libraries stay as they are.
set -eu
cd "$(dirname "$0")/../.."
cargo rustc --locked --quiet --bin raptor -- -C target-feature=-crt-static --emit "link=${1:?the file is missing}"
