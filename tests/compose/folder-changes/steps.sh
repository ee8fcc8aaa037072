# Services and the person write to the project folder.
set -eu

mkdir -p shared/inner site
echo first | tee shared/edited shared/both shared/removed shared/consumed \
    site/edited site/removed web.conf >&2
touch app.db shared/inner/file
up

inside writer <<'END'
echo service | tee /shared/new /shared/inner/new /shared/both /app.db /data/file >&2
rm /shared/consumed
END
inside reader <<'END'
see "a file that another service wrote to a shared folder" content /shared/new
see "a file that another service wrote, through a mount further down" content /inner/new
see "a mounted file that another service wrote" content /app.db
END
see "a file that a service wrote, in the person's folder" either there "not there" test -e shared/new

echo person | tee shared/edited shared/both shared/added site/edited site/added web.conf >&2
rm shared/removed site/removed
see "an edited file, before the next up" either new old prints person execute web cat /site/edited
web=$(containers web)
export VERSION=2
up
see "the container, after up with edited files" either replaced stays replaced web "$web"
inside web <<'END'
see "edited file in a folder with ro, after up" content /site/edited
see "added and removed files in a folder with ro, after up" ls /site
see "edited file that is mounted alone, after up" content /web.conf
END
inside writer <<'END'
see "edited file in a written folder, after up" content /shared/edited
see "added file in a written folder, after up" content /shared/added
see "removed file in a written folder, after up" kept /shared/removed
see "a file that the service wrote, after an update" content /shared/new
see "a file that the service removed, after an update" kept /shared/consumed
see "a mounted file that the service wrote, after an update" content /app.db
see "whose version of a file stays, if a service and then the person changed it" content /shared/both
END

down -v
up writer
inside writer <<'END'
see "a written folder after down -v and up" content /shared/new
see "a folder that was missing, after down -v and up" content /data/file
see "a written file after down -v and up" content /app.db
END
