#!/usr/bin/env bash
# record-target.sh BINARY DIRECTORY: saves a backup target with a volume and a project directory, and its recovery key.
# The volume has moved once, and the last deploy has failed. Needs root. The keys in the samples protect nothing.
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

mkdir -p /mnt/notes/site/pages
cd /mnt/notes
echo welcome >site/pages/index
echo correct-horse >password
# Each start appends a line to the volume.
cat >run <<'END'
echo "$(cat site/pages/index) $(cat "$CREDENTIALS_DIRECTORY/password")" >>data/log
exec sleep 300
END
cat >compose.yaml <<'END'
name: notes
services:
  db:
    provider: {type: process, options: {command: sh run}}
    volumes: ['data:data', './site:site:ro', './run:run:ro']
    secrets: [password]
volumes: {data: {}}
secrets: {password: {file: password}}
END
raptor spawn --count 2
raptor deploy
from=$(find /mnt/home/machines -path '*/notes_data/log' | grep -o 'local-[12]')
raptor service move notes/db "$([ "$from" = local-1 ] && echo local-2 || echo local-1)"
sed -i 's/sh run/sh missing/' compose.yaml
if raptor deploy; then exit 1; fi
raptor config set backup '{"every_ms": 0, "targets": {"nas": {"url": "/mnt/target", "volumes": true}}}'
raptor backup

mkdir "$out"
cp -R /mnt/target "$out/target"
cp /mnt/home/recovery/*.key "$out/recovery.key"
find /mnt/home/machines -path '*/notes_data/log' -exec cp {} "$out/log" \;
