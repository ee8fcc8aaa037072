set -eu
current=$RAPTOR_ROOT/etc/docker/daemon.json
last_installed=$RAPTOR_STATE/docker.daemon.json
previous=$RAPTOR_STATE/docker.daemon.json.previous
replaced=$RAPTOR_STATE/docker.daemon.json.replaced
[ -e "$replaced" ] || exit 0

# The marker may be left from an earlier run, and the user may have edited the file since then.
if [ ! -e "$current" ] || [ "$(cat "$current")" != "$(cat "$last_installed")" ]; then
    exit 0
fi

if [ -e "$previous" ]; then
    # configuration.apply.sh replaces only raptor's own file, so the restored file is raptor's too.
    cp "$previous" "$last_installed"
    mv -f "$previous" "$current"
else
    rm -f "$current"
fi
rm "$replaced"
