#!/bin/sh
# Usage: conda-tool.sh [--find] consul|docker29|mdbook|nomad|ntfy|seaweedfs
#
# Prints the path of a binary that Debian does not package. If the binary is missing, this installs it into its own
# directory with micromamba. With --find, this fails instead.
set -eu

may_install=yes
if [ "${1:-}" = --find ]; then
    may_install=no
    shift
fi

name=${1:?the name of the tool is missing}
binary=$name
case $name in
consul) package='consul=1.7' ;;
docker29) package='docker-cli=29' binary=docker ;;
mdbook) package='mdbook=0.5' ;;
nomad) package='nomad=1.11' ;;
ntfy) package='ntfy=2' ;;
seaweedfs) package='seaweedfs=4' binary=weed ;;
*) echo "conda-tool.sh: unknown tool: $name" >&2 && exit 2 ;;
esac

# The `docker` in PATH may be any version.
[ "$name" != docker29 ] && command -v "$binary" && exit 0
directory=${RAPTOR_TEST_DATA_FOLDER:-/var/lib/raptor-tests}/$name
if [ ! -x "$directory/bin/$binary" ]; then
    [ "$may_install" = yes ] || exit 1
    rm -rf "$directory"
    mkdir -p "${directory%/*}"
    micromamba create --yes --quiet --prefix "$directory" -c conda-forge "$package" >&2
fi
echo "$directory/bin/$binary"
