# Two apps with equal files, and one network in common.
set -eu

prepare() {
    mkdir data
    touch app.db data/file
    printf 'WORD=%s\nIS_SECOND=%s\n' "$1" "$2" >.env
}
prepare one false
up
app two
prepare two true
up

app ""
step execute app sh -c 'echo private | tee /app.db /data/file /own/file'
app two
inside app <<'END'
see "a mounted file, after another app wrote to its equal one" cat /app.db
see "a mounted folder, after another app wrote to its equal one" cat /data/file
see "a volume, after another app wrote to one with the same key" ls /own
see "a service of another app, in an external network" soon one 8000
END
down -v
app ""
see "an app's data, after down -v of another" execute app cat /app.db /data/file /own/file
