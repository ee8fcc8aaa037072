#!/bin/sh
# Prints the path of axe-core, which checks the accessibility of the web page. If axe-core is missing, npm fetches
# it from the configured registry, without running any of the package's scripts.
set -eu

VERSION=4.14.2
SHA256=4f9b0b180ddb9182920e95d5ae9cf1c4d55b71b9ceacf1d1cf42b06b13de7e34

is_right() { [ -f "$1" ] && [ "$(sha256sum <"$1")" = "$SHA256  -" ]; }

folder=${RAPTOR_TEST_DATA_FOLDER:-${XDG_CACHE_HOME:-$HOME/.cache}/raptor-tests}
file=$folder/axe-$VERSION.min.js
if ! is_right "$file"; then
    [ "${1:-}" != --find ] || exit 1
    mkdir -p "$folder"
    work=$(mktemp -d -p "$folder")
    trap 'rm -rf "$work"' EXIT
    (cd "$work" && npm pack --ignore-scripts --loglevel error "axe-core@$VERSION" >/dev/null)
    tar -xzOf "$work/axe-core-$VERSION.tgz" package/axe.min.js >"$work/axe.min.js"
    if ! is_right "$work/axe.min.js"; then
        echo "axe-core $VERSION does not have the expected SHA-256" >&2
        exit 1
    fi
    mv "$work/axe.min.js" "$file"
fi
echo "$file"
