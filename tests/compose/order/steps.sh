# The conditions of depends_on. Services that take seconds to get ready show who waits for them.
set -eu

image checked <<'END'
HEALTHCHECK --interval=1s --retries=60 CMD test -e /ready
END
see "up with a check of the image that would fail, and is disabled" outcome up
wait_for has_lines 1 "$MACHINE/app"
inside app <<'END'
see "service_healthy waits for the check of the file" works grep -qx db /found
see "service_healthy waits for the check of the image" works grep -qx cache /found
END

cache=$(containers cache)
export VERSION=2
up
poll has_lines 2 "$MACHINE/app" || true
see "starts of a service after an update of a dependency with restart" lines "$MACHINE/app"
see "an update replaces a service that has not changed" works replaced cache "$cache"
