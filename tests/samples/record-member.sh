#!/usr/bin/env bash
# record-member.sh BINARY DIRECTORY: saves the home of a member whose app mounts project files and a volume, with a backup
# and its recovery key. Needs root and jq. The keys in the samples protect nothing.
set -euo pipefail
program=$(realpath "$1")
out=$(realpath "$2")
[ ! -e "$out" ] || { echo "$out exists; a sample never changes" >&2; exit 1; }
# Namespaces keep this host's name and addresses out of the sample, and terminate all processes on exit.
if [ $$ != 1 ]; then exec unshare --uts --net --pid --fork --mount-proc "$0" "$program" "$out"; fi
hostname sample
ip link set lo up
mount -t tmpfs none /mnt
cp "$program" /mnt/raptor
raptor() { env -i PATH=/usr/bin:/bin HOME=/mnt USER=ann /mnt/raptor --home /mnt/home --yes "$@"; }

mkdir -p /mnt/notes/site/pages /mnt/notes/data "$out/home"
cd /mnt/notes
echo welcome >site/pages/index
echo 'first line' >data/log
echo correct-horse >password
# Each start appends a line to the data.
cat >run <<'END'
echo "$(cat site/pages/index) $(cat "$CREDENTIALS_DIRECTORY"/*)" >>data/log
exec sleep 300
END
cat >compose.yaml <<'END'
name: notes
services:
  db:
    provider: {type: process, options: {command: sh run}}
    volumes: ['./data:data', './site:site:ro', './run:run:ro']
    secrets: [password]
    deploy: {resources: {reservations: {cpus: '0.1'}}}
secrets: {password: {file: password}}
END
raptor spawn
raptor deploy
raptor backup "$out/backup.raptor"

home=$(echo /mnt/home/machines/*/local-1)
jq . "$home"/services/tasks/*/task.json >"$out/task.json"
cp /mnt/home/recovery/*.key "$out/recovery.key"
/mnt/raptor --home "$home" agent stop
tar -C "$home" --exclude='*.log' --exclude='*.lock' --exclude=supervisor.json --exclude=mutable_config.json \
    -c agent artefacts volumes | tar -x -C "$out/home"
