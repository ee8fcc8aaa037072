#!/usr/bin/env bash
# Usage: dynamic-build.sh FILE
#
# Links raptor dynamically, as `cargo install --git` does, and writes the binary to FILE. The static binary and the
# compiled libraries stay as they are.
set -euo pipefail

# Other RUSTFLAGS would compile every library again. So this script also wraps rustc, and changes only the last call.
if [ -n "${DYNAMIC_BUILD_OUTPUT:-}" ]; then
    [[ $* = *"link=$DYNAMIC_BUILD_OUTPUT"* ]] || exec "$@"
    exec "${@/+crt-static/-crt-static}"
fi

cd "$(dirname "$0")/../.."
# A test inherits these variables from cargo, and the build script of ring runs again if they change.
unset "${!CARGO_PKG_@}" "${!CARGO_MANIFEST_@}" OUT_DIR
export DYNAMIC_BUILD_OUTPUT=${1:?the file is missing} RUSTC_WRAPPER=$PWD/tests/support/dynamic-build.sh
cargo rustc --locked --quiet --bin raptor -- --emit "link=$DYNAMIC_BUILD_OUTPUT"
