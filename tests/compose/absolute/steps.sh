# Absolute paths are the machine's, also those that lead into the project.
set -eu

export PROJECT="$PWD"
mkdir "$MACHINE/folder" inner
echo machine | tee "$MACHINE/folder/file" "$MACHINE/file" inner/file >&2
up app
echo edited >"$MACHINE/file"
inside app <<'END'
see "a folder of the machine" content /folder/file
see "a file of the machine, edited while it is mounted" content /file
see "a file of the machine with ro can be written" works sh -c ': >>/file'
echo service | tee /folder/new /inner/new >&2
END
up
see "a folder of the machine that is missing" execute new stat -c '%F %u:%g %a' /new
step execute new sh -c 'echo service >/new/new'
down -v
see "a folder of the machine after down -v" content "$MACHINE/folder/new"
see "a folder of the machine that was missing, after down -v" content "$MACHINE/new/data/new"
see "an absolute path into the project is that folder" content inner/new
