#!/usr/bin/env bash
# Packs a binary into a .tar.gz archive and a Debian package.
#
#   packaging/archive.sh BINARY ARCHITECTURE VERSION MANUAL DIRECTORY [SYSTEM]
#
# ARCHITECTURE is x86_64, aarch64 or armv7. MANUAL is the output directory of packaging/manual.rs. The results are
# written to DIRECTORY. SYSTEM is linux or macos. For macos, only the archive is built.
set -euo pipefail
umask 022

binary=$1 architecture=$2 version=$3 manual=$4 directory=$5 system=${6:-linux}
source=$(dirname "$0")/..
name=raptor-$architecture-$system
case $architecture in
    x86_64) debian=amd64 ;;
    aarch64) debian=arm64 ;;
    armv7) debian=armhf ;;
    *) echo "archive.sh: unknown architecture $architecture" >&2; exit 1 ;;
esac
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
mkdir -p "$directory"

tree=$work/$name
# The commands that build the archive must also work with the tools of macOS.
mkdir -p "$tree/man" "$tree/completions"
install -m 755 "$binary" "$tree/raptor"
install -m 644 "$manual"/*.1 "$tree/man"
install -m 644 "$manual"/{raptor.bash,_raptor,raptor.fish} "$tree/completions"
install -m 644 "$source"/{LICENSE-APACHE,LICENSE-MIT,README.md,CHANGELOG.md} "$tree"
case $(tar --version) in
    *GNU*) options=(--owner=0 --group=0 --sort=name) ;;
    *) options=(--uid 0 --gid 0 --no-xattrs) ;;
esac
COPYFILE_DISABLE=1 tar -czf "$directory/$name.tar.gz" --numeric-owner "${options[@]}" -C "$work" "$name"
echo "$directory/$name.tar.gz"

[ "$system" = linux ] || exit 0
rm -f "$directory"/raptor_*_"$debian".deb # Remove packages of earlier versions.
if ! command -v dpkg-deb >/dev/null; then
    echo "archive.sh: dpkg-deb is not installed, so there is no Debian package" >&2
    exit
fi
package=$work/package
share=$package/usr/share
install -D -m 755 "$binary" "$package/usr/bin/raptor"
install -D -m 644 -t "$share/man/man1" "$manual"/*.1
gzip -9n "$share"/man/man1/*.1
install -D -m 644 "$manual/raptor.bash" "$share/bash-completion/completions/raptor"
install -D -m 644 "$manual/_raptor" "$share/zsh/vendor-completions/_raptor"
install -D -m 644 "$manual/raptor.fish" "$share/fish/vendor_completions.d/raptor.fish"
install -D -m 644 "$source/LICENSE-MIT" "$share/doc/raptor/copyright"
mkdir "$package/DEBIAN"
# The binary is statically linked. OpenSSH is needed only for machines that are reached over SSH.
cat >"$package/DEBIAN/control" <<EOF
Package: raptor
Version: $version
Architecture: $debian
Maintainer: The raptor contributors
Installed-Size: $(du -sk "$package/usr" | cut -f1)
Recommends: openssh-client
Section: admin
Priority: optional
Description: joins Linux machines into one cluster without a master
 An encrypted private network, one command to run programs on all machines, and
 one shared configuration. When a machine dies, the others can create a new one.
EOF
# Older releases of Debian cannot read the newer default compression.
dpkg-deb --root-owner-group -Zxz --build "$package" "$directory/raptor_${version}_$debian.deb" >/dev/null
echo "$directory/raptor_${version}_$debian.deb"
