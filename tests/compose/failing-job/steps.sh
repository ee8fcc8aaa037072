# A job that fails, and is then mended.
set -eu

export STATUS=3
see "up with a job that fails" outcome up
see "runs of a job that fails" lines "$MACHINE/migrate"
see "starts of a service whose job has failed" lines "$MACHINE/app"
export STATUS=0
see "up after the job was mended" outcome up
poll has_lines 1 "$MACHINE/app" || true
see "starts of a service whose job was mended" lines "$MACHINE/app"
