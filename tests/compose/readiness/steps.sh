# What raptor's readiness must let through.
set -eu

see "up of services that get ready in unusual ways" outcome up
see "second published port, while nothing listens on the first" soon 127.0.0.1 "$PORT_2"
inside db <<'END'
see "a service is reached before it is healthy" works poll test -e /state/initialised
END
