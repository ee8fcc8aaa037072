#!/usr/bin/env bash
# Makes the web page's one library anew from npm. Only an update of it needs Node.js; a build does not.
set -euo pipefail

# Never below Preact 10.28.2, which took JSON objects for elements (CVE-2026-22028).
LIBRARIES=(preact@11.3.0 @preact/signals@2.12.0 @preact/signals-core@1.15.0 htm@3.1.1)
BUNDLER=esbuild@0.28.2

vendor=$(cd "$(dirname "$0")/../src/cli/web/page/vendor" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

npm install --silent --no-save --ignore-scripts --prefix . "${LIBRARIES[@]}" "$BUNDLER"
cat >entry.js <<'END'
import { h } from "preact";
import htm from "htm";
export { render } from "preact";
export { useEffect, useLayoutEffect, useMemo, useRef, useState } from "preact/hooks";
export { batch, computed, effect, signal } from "@preact/signals";
export const html = htm.bind(h);
END
{
    echo "// ${LIBRARIES[*]}"
    echo "// Made by packaging/vendor-preact.sh. MIT and Apache-2.0: see LICENSES."
    # The repository has no tabs. The only one here is in a string.
    node_modules/.bin/esbuild entry.js --bundle --minify --format=esm | sed 's/\t/\\t/g'
} >"$vendor/preact.js"

for library in "${LIBRARIES[@]}"; do
    printf '== %s\n\n' "$library"
    sed 's/[[:space:]]*$//' "node_modules/${library%@*}/LICENSE"
    echo
done | cat -s | sed '${/^$/d}' >"$vendor/LICENSES"
cd "$vendor" && sha256sum preact.js >SHA256SUMS
