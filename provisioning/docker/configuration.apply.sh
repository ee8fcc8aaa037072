set -eu
current=$RAPTOR_ROOT/etc/docker/daemon.json
wanted=$current.raptor
last_installed=$RAPTOR_STATE/docker.daemon.json
# These two files tell configuration.undo.sh whether there is something to undo, and what was there before.
previous=$RAPTOR_STATE/docker.daemon.json.previous
replaced=$RAPTOR_STATE/docker.daemon.json.replaced
rm -f "$replaced"

# has_same_content FILE FILE. Minimal systems have no cmp.
has_same_content() {
    [ -e "$2" ] && [ "$(cat "$1")" = "$(cat "$2")" ]
}

# Never replace a file that somebody else has written. Without its data-root or storage-driver, for example,
# the engine would restart without its containers and volumes.
if [ -e "$current" ] && ! has_same_content "$current" "$last_installed" && ! has_same_content "$current" "$wanted"; then
    if [ "$live_restore" = false ] && tr -d ' \t\n' <"$current" | grep -q '"live-restore":true'; then
        echo "this server type needs live-restore to be off; remove that setting from /etc/docker/daemon.json" >&2
        exit 1
    fi
    tell "your /etc/docker/daemon.json was kept; raptor's recommended settings are in daemon.json.raptor"
    exit 0
fi

# Check the configuration before the engine loads it.
if dockerd --help 2>&1 | grep -q -- --validate; then
    dockerd --validate --config-file "$wanted"
fi
rm -f "$previous"
[ ! -e "$current" ] || cp -p "$current" "$previous"
cp "$wanted" "$current.new"
mv -f "$current.new" "$current"
cp "$wanted" "$last_installed"
: >"$replaced"

# Containers keep running: the engine reloads some settings at once, and the others at its next start.
if [ -d /run/systemd/system ]; then
    systemctl try-reload-or-restart docker.service
else
    pkill -HUP -o -x dockerd || true
fi
