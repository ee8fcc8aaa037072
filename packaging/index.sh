#!/bin/sh
# Adds install.sh, SHA256SUMS and the signature of SHA256SUMS to a directory of release archives.
#
#   packaging/index.sh DIRECTORY [URL [VERSION]]
#
# URL is where the files will be downloaded from. If it is omitted, users of install.sh have to provide the URL.
# RAPTOR_SIGNING_KEY_FILE is the private SSH key that signs the release. RAPTOR_RELEASE_KEY is the public key that
# the binaries were built with.
set -eu

fail() { printf 'index.sh: %s\n' "$1" >&2; exit 1; }

source=$(dirname "$0") directory=$1 url=${2:-} signing_key=${RAPTOR_SIGNING_KEY_FILE:-}
version=${3:-$(sed -n 's/^version = "\(.*\)"$/\1/p' "$source/../Cargo.toml")}
key=$(printf %s "${RAPTOR_RELEASE_KEY:-}" | cut -d ' ' -f 1,2)
[ -n "$key" ] || [ -z "$signing_key" ] || fail "RAPTOR_RELEASE_KEY is not set"
# These values are inserted into install.sh without escaping.
case $url$version in *[!A-Za-z0-9:/._~%+-]*) fail "$url or $version has characters that are not allowed" ;; esac
case $key in *[!A-Za-z0-9\ /+=@.-]*) fail "RAPTOR_RELEASE_KEY is not a public SSH key" ;; esac
sed -e "s|^RELEASE_URL=\$|&$url|" -e "s|^RELEASE_VERSION=\$|&$version|" -e "s|^RELEASE_KEY=\$|&'$key'|" \
    "$source/install.sh" >"$directory/install.sh"
grep -qxF "RELEASE_KEY='$key'" "$directory/install.sh"

list=$directory/SHA256SUMS
rm -f "$list.sig"
# macOS has shasum instead of sha256sum.
if command -v sha256sum >/dev/null; then set -- sha256sum; else set -- shasum -a 256; fi
# Archive names contain no version. The first line records it, so that an old list cannot pass for a new one.
(echo "# raptor $version" && cd "$directory" && "$@" install.sh raptor*) >"$list"
cat "$list"
[ -n "$signing_key" ] || { echo "index.sh: not signed: RAPTOR_SIGNING_KEY_FILE is not set" >&2; exit 0; }
ssh-keygen -Y sign -n raptor-release -f "$signing_key" "$list"
echo "raptor $key" | ssh-keygen -Y verify -n raptor-release -I raptor -f /dev/fd/3 -s "$list.sig" 3<&0 <"$list" ||
    fail "RAPTOR_RELEASE_KEY does not belong to the signing key"
