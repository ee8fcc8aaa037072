#!/usr/bin/env bash
# Bundles the web page's libraries from npm. Node.js is needed only to update them, not to build raptor.
set -euo pipefail

# Keep Preact at 10.28.2 or later. Earlier versions treated JSON objects as elements (CVE-2026-22028).
LIBRARIES=(preact@11.3.0 @preact/signals@2.12.0 @preact/signals-core@1.15.0 htm@3.1.1)
CHARTS=uplot@1.6.32
BUNDLER=esbuild@0.28.2

vendor=$(cd "$(dirname "$0")/../src/cli/web/page/vendor" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
cd "$work"

npm install --silent --no-save --ignore-scripts --prefix . "${LIBRARIES[@]}" "$CHARTS" "$BUNDLER"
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
    echo "// Made by packaging/vendor-page.sh. MIT and Apache-2.0: see LICENSES."
    # The repository contains no tabs. The only tab in the bundle is inside a string, so it can be escaped.
    node_modules/.bin/esbuild entry.js --bundle --minify --format=esm | sed 's/\t/\\t/g'
} >"$vendor/preact.js"

{
    echo "// $CHARTS"
    echo "// Made by packaging/vendor-page.sh. MIT: see LICENSES."
    node_modules/.bin/esbuild node_modules/uplot/dist/uPlot.esm.js --minify --format=esm
} >"$vendor/uplot.js"
node_modules/.bin/esbuild node_modules/uplot/dist/uPlot.min.css --minify >"$vendor/uplot.css"

for library in "${LIBRARIES[@]}" "$CHARTS"; do
    printf '== %s\n\n' "$library"
    sed 's/[[:space:]]*$//' "node_modules/${library%@*}/LICENSE"
    echo
done | cat -s | sed '${/^$/d}' >"$vendor/LICENSES"
cd "$vendor" && sha256sum preact.js uplot.js uplot.css >SHA256SUMS
