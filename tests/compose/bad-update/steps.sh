# An update to a version that ends at once.
set -eu

export VERSION=1
up
wait_for answers 127.0.0.1 "$PORT_1"
export VERSION=2
see "up of a version that crashes" outcome up
see "the published port after up of a version that crashes" ask 127.0.0.1 "$PORT_1"
export VERSION=3
up
see "the published port after up of a mended version" soon 127.0.0.1 "$PORT_1"
