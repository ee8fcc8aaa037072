#!/bin/sh
# Prints the directory that contains `moto_server`, a third-party EC2 emulator. If moto is missing, this installs it
# into its own directory, which needs python3 with venv and a Python package index.
set -eu

if found=$(command -v moto_server); then
    dirname "$found"
    exit 0
fi
folder=${RAPTOR_TEST_DATA_FOLDER:-/var/lib/raptor-tests}/moto
if [ ! -x "$folder/bin/moto_server" ]; then
    [ "${1:-}" != --find ] || exit 1
    rm -rf "$folder"
    mkdir -p "${folder%/*}"
    python3 -m venv "$folder" >&2
    "$folder/bin/pip" install --quiet 'moto[ec2,server]>=5,<6' >&2
fi
echo "$folder/bin"
