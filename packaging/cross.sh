#!/usr/bin/env bash
# Runs cargo on Linux for another platform.
#
#   packaging/cross.sh TARGET COMMAND [ARGUMENTS...]
#   packaging/cross.sh aarch64-unknown-linux-gnu test -p raptor-mesh
#   packaging/cross.sh TARGET --check-tools    only checks that the compilers for the target are installed
#
# The targets are:
#
#   aarch64-unknown-linux-gnu, armv7-unknown-linux-gnueabihf   use Debian's cross compilers, and run under qemu-user
#   aarch64-apple-darwin                                       uses zig, and only proves that the binary links
set -euo pipefail
cd "$(dirname "$0")/.."

fail() { printf 'cross.sh: %s\n' "$1" >&2; exit 1; }
need() { command -v "$1" >/dev/null || fail "$1 is not in PATH: $2"; }

[ $# -ge 2 ] || fail "usage: packaging/cross.sh TARGET COMMAND [ARGUMENTS...]"
target=$1 command=$2
shift 2
name=${target//-/_}
cargo_key=CARGO_TARGET_${name^^}

# linux PREFIX-OF-THE-COMPILER DEBIAN-ARCHITECTURE EMULATOR
linux() {
    need "$1-gcc" "apt-get install gcc-$1 libc6-dev-$2-cross"
    case $command in test | run | bench) need "$3" "apt-get install qemu-user" ;; esac
    export "CC_$name=$1-gcc" "${cargo_key}_LINKER=$1-gcc" "${cargo_key}_RUNNER=$3"
}

# Cargo builds again when a tool's path changes, so the tools stay in the target directory.
macos() {
    need zig "see https://ziglang.org/download/"
    local tools framework
    tools=$(realpath -m "${CARGO_TARGET_DIR:-target}/cross")
    mkdir -p "$tools"
    # zig has no use for the options that are meant for Apple's compiler.
    cat >"$tools/cc" <<'END'
#!/usr/bin/env bash
kept=()
while [ $# -gt 0 ]; do
    case $1 in
        -arch) shift ;;
        --target=* | -mmacosx-version-min=* | -liconv) ;;
        -framework) kept+=("-F${0%/*}" -Wl,-undefined,dynamic_lookup "$1") ;;
        *) kept+=("$1") ;;
    esac
    shift
done
exec zig cc -target aarch64-macos "${kept[@]}"
END
    printf '#!/bin/sh\nexec zig ar "$@"\n' >"$tools/ar"
    chmod +x "$tools/cc" "$tools/ar"
    # Apple's SDK may be used only on a Mac. Empty libraries stand in for the two that check certificates.
    for framework in Security CoreFoundation; do
        mkdir -p "$tools/$framework.framework"
        printf '%s\n' '--- !tapi-tbd' 'tbd-version: 4' 'targets: [ arm64-macos ]' \
            "install-name: '/System/Library/Frameworks/$framework.framework/Versions/A/$framework'" '...' \
            >"$tools/$framework.framework/$framework.tbd"
    done
    # Without the name of an SDK, rustc asks xcrun and warns that there is none.
    export SDKROOT=${SDKROOT:-$tools}
    export "CC_$name=$tools/cc" "AR_$name=$tools/ar" "${cargo_key}_LINKER=$tools/cc"
}

case $target in
    aarch64-unknown-linux-gnu) linux aarch64-linux-gnu arm64 qemu-aarch64 ;;
    armv7-unknown-linux-gnueabihf)
        linux arm-linux-gnueabihf armhf qemu-arm
        # Rust's own lld links the debug binary in seconds. GNU ld had not finished after five minutes.
        lld=$(rustc --print target-libdir)/../bin/gcc-ld
        export "${cargo_key}_RUSTFLAGS=-Clink-arg=-B$lld -Clink-arg=-fuse-ld=lld"
        ;;
    aarch64-apple-darwin) macos ;;
    *) fail "unknown target $target; the first lines of this script list them" ;;
esac
[ -d "$(rustc --print target-libdir --target "$target")" ] ||
    fail "Rust has no standard library for $target: rustup target add $target"
if [ "$command" = --check-tools ]; then
    exit
fi
exec cargo "$command" --target "$target" "$@"
