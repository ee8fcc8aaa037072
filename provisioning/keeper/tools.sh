set -eu
missing=
has curl || missing="curl ca-certificates"
has jq || missing="$missing jq"
has nft || missing="$missing nftables"
has flock || missing="$missing util-linux"
# shellcheck disable=SC2086
[ -z "$missing" ] || packages_add "$(package_manager)" $missing
if ! nft list tables >/dev/null; then
    echo "nftables does not work here, and without it the cluster's ports would be open to others" >&2
    exit 1
fi
