#!/usr/bin/env bash
# Builds a plausible next release, and prints the path of its binary. That release has another version and another
# protocol. It also adds to the facts, the API, the gateway's table, a file and the document.
set -euo pipefail
cd "$(dirname "$0")/../.."
directory=${CARGO_TARGET_DIR:-$PWD/target}/second-build
mkdir -p "$directory"
git ls-files -z --cached --others --exclude-standard | tar --null -T - -c | tar -x -C "$directory"
cd "$directory"

# change FILE SED_SCRIPT: edits a source file. Fails if the script no longer matches anything.
change() {
    cp "$1" before
    sed -i -e "$2" "$1"
    ! cmp -s "$1" before || { echo "second-build.sh: nothing matches in $1: $2" >&2; exit 1; }
}
change Cargo.toml '0,/^version = ".*"/s//version = "90.0.0"/'
change src/model/version.rs 's/^\(pub const PROTOCOL: u32 = \)\([0-9]*\)/\1\2 + 1/'
change src/model/version.rs \
    's/ADDITIONS: .* = &\[/&ProtocolAddition { protocol: PROTOCOL, section: "config", word: "flux" },/'
change src/machines/binary.rs 's/\(<raptor-protocols>[0-9]*-\)[0-9]*/\199/'
change src/agent/node/fleet.rs 's/facts.insert(AGENT_INSTANCE_KEY/facts.insert("flux".to_owned(), json!([1])); &/'
for type in MemberReport:apps AppReport:apps AgentStatus:types; do
    # serde writes the tag as one more key, and ignores it when it reads.
    change "src/api/${type#*:}.rs" "s/^pub struct ${type%:*} {/#[serde(tag = \"flux\")]\n&/"
done
change src/model/gateway.rs 's/^pub struct RoutingTablePart {/#[serde(tag = "flux")]\n&/'
change src/agent/upgrade/state.rs 's/^pub(crate) struct UpgradeState {/#[serde(tag = "flux")]\n&/'
CARGO_TARGET_DIR=$directory/target cargo build --quiet >&2
echo "$directory"/target/*/debug/raptor
