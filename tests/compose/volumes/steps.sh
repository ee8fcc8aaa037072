# How long each kind of volume lives. /image is a VOLUME of the image.
set -eu

image volume <<'END'
RUN for at in /image /named /empty; do mkdir $at; echo seed >$at/seed; chown -R 70:71 $at; chmod 750 $at; done
VOLUME /image
END
step docker volume create "$CASE_ID-external"
write() { step execute db touch /named/file /external/file /unnamed/file /image/file /bound/file; }
# Each look writes anew, so that one loss is not counted again.
look() {
    inside db <<END
see "named volume after $1" kept /named/file
see "unnamed volume after $1" kept /unnamed/file
see "VOLUME of the image after $1" kept /image/file
touch /named/file /unnamed/file /image/file
END
}

up
inside db <<'END'
see "a new volume begins with the files of the image" content /named/seed
see "owner and mode of a new volume" stat -c '%u:%g %a' /named
see "a VOLUME begins with the files of the image" content /image/seed
see "files in a new volume with nocopy" ls /empty
see "a volume that is mounted twice" content /again/seed
see "a volume with ro can be written" works touch /again/new
END
write
see "a volume is called APP_KEY" works has_volume "${APP}_named"
see "a volume with a name is called so" works has_volume "$CASE_ID-called"
see "labels of a volume" docker volume inspect --format '{{index .Labels "purpose"}}' "${APP}_named"
see "a volume with driver_opts writes to its device" ls "$MACHINE"

export VERSION=2
up
look "an update"
restart db
look restart
stop db
start db
look "stop and start"

up --profile peer
inside peer <<'END'
see "named volume through volumes_from" kept /named/file
END

unnamed() { inspect db '{{range .Mounts}}{{if eq .Destination "/unnamed"}}{{.Name}}{{end}}{{end}}'; }
volume=$(unnamed)
down
see "an unnamed volume is on the disk after down" volume_kept "$volume"
up
look "down and up"

volume=$(unnamed)
down -v
see "named volume after down -v" volume_kept "${APP}_named"
see "volume with a name after down -v" volume_kept "$CASE_ID-called"
see "unnamed volume after down -v" volume_kept "$volume"
see "external volume after down -v" volume_kept "$CASE_ID-external"
see "device of a volume after down -v" ls "$MACHINE"
up
inside db <<'END'
see "files in a named volume after down -v and up" ls /named
see "files in an external volume after down -v and up" ls /external
END
