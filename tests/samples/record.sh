#!/usr/bin/env bash
# record.sh BINARY: saves the files and responses of this version of raptor in tests/samples/VERSION. Every later
# version must be able to read them (tests/it/e2e/samples.rs). Needs root, curl and jq. The keys in the samples
# protect nothing.
set -euo pipefail
program=$(realpath "$1")
samples=$(dirname "$(realpath "$0")")
# Namespaces keep this host's name and addresses out of the samples, and terminate all processes on exit.
if [ $$ != 1 ]; then exec unshare --uts --net --pid --fork --mount-proc "$0" "$program"; fi
hostname sample
ip link set lo up
out=$samples/$("$program" version -o json | jq -r .version)
[ ! -e "$out" ] || { echo "$out exists; the samples of a release never change" >&2; exit 1; }
mount -t tmpfs none /mnt
cp "$program" /mnt/raptor
mkdir -p "$out/api" /mnt/shop
raptor() { env -i PATH=/usr/bin:/bin HOME=/mnt USER=ann /mnt/raptor --home /mnt/home --yes "$@"; }

cd /mnt/shop
echo correct-horse >password
cp "$samples/compose.yaml" .
raptor spawn --label zone=home
raptor config set user.greeting '"hello"'
raptor secret set token <password
raptor ticket create >/dev/null
raptor net ban add 192.0.2.7
raptor chat 'a note'
raptor deploy
raptor upgrade
raptor backup "$out/backup.raptor"

home=$(echo /mnt/home/machines/*/local-1)
for path in status members tickets plan events document/log mesh bans apps apps/reports volumes upgrade \
    'apps/member?after=0'; do
    name=${path%\?*}
    curl -fsS --unix-socket "$home/agent/agent.sock" "http://agent/v1/$path" | jq . >"$out/api/${name//\//-}.json"
done
jq '.parts[]' /mnt/home/gateway/table.json >"$out/gateway-part.json"
jq . "$home"/services/tasks/*/task.json >"$out/task.json"
cp /mnt/home/recovery/*.key "$out/recovery.key"
/mnt/raptor --home "$home" agent stop
tar -C "$home" --exclude='*.log' --exclude='*.lock' --exclude=supervisor.json --exclude=mutable_config.json -c agent |
    tar -x -C "$out"
