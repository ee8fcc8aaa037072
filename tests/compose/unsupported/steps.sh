# Keys that raptor must warn about or refuse.
set -eu

up
see "a container has its ipv4_address" works prints 198.51.100.7 execute app hostname -i
see "up with the pid of another service" outcome up -f compose.yaml -f pid.yaml
