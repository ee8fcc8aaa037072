set -eu
current=$RAPTOR_ROOT/etc/docker/daemon.json
previous=$RAPTOR_STATE/docker.daemon.json.previous
replaced=$RAPTOR_STATE/docker.daemon.json.replaced
[ -e "$replaced" ] || exit 0

if [ -e "$previous" ]; then
    # configuration.apply.sh replaces only raptor's own file, so the restored file is raptor's too.
    cp "$previous" "$RAPTOR_STATE/docker.daemon.json"
    mv -f "$previous" "$current"
else
    rm -f "$current"
fi
rm "$replaced"
