set -eu
current=$RAPTOR_ROOT/etc/docker/daemon.json
[ -e "$RAPTOR_STATE/docker.daemon.json.replaced" ] || exit 0

file_back /etc/docker/daemon.json
rm "$RAPTOR_STATE/docker.daemon.json.replaced"
# configuration.apply.sh replaces only raptor's own file, so the restored file is raptor's too.
if [ -e "$current" ]; then
    cp "$current" "$RAPTOR_STATE/docker.daemon.json"
fi
