#!/bin/sh
# The image of the tests' hosts: a small Debian with sshd, built from packages, so that it needs a
# package mirror (the one this machine's apt uses) and no image registry.
#
#   base-image.sh          builds it unless it is there; prints its name
#   base-image.sh --force  builds it anew
#   base-image.sh --find   prints its name, or fails if it has not been built
#
# The name ends in a hash of this file and the suite: an image that is there is the right one.
set -eu
PATH=$PATH:/usr/sbin:/sbin
umask 022

PACKAGES=openssh-server,iproute2,iptables,ca-certificates,curl,sudo,systemd-sysv,dbus,systemd-resolved
WANTED_SUITE=trixie

say() { echo "base-image.sh: $*" >&2; }
fail() { say "$@"; exit 1; }

# What this machine's apt says about its main package index; empty when it has none for that origin.
mirror_of() {
    apt-get indextargets --format '$(REPO_URI) $(ORIGIN) $(LABEL) $(COMPONENT)' 'Created-By: Packages' |
        awk -v origin="$1" '$2 == origin && $3 == origin && $4 == "main" { print $1; exit }'
}

# Sets `suite`, `mirror` and `components`.
choose_suite() {
    . /etc/os-release
    if [ "${ID:-}" = debian ] && [ -e /usr/share/keyrings/debian-archive-$WANTED_SUITE-stable.gpg ]; then
        suite=$WANTED_SUITE components=main mirror=$(mirror_of Debian)
    elif [ "${ID:-}" = debian ]; then
        suite=${VERSION_CODENAME:-$WANTED_SUITE} components=main mirror=$(mirror_of Debian)
    elif [ "${ID:-}" = ubuntu ]; then
        suite=${VERSION_CODENAME:?} components=main,universe mirror=$(mirror_of Ubuntu)
    else
        fail "builds on Debian and Ubuntu only; set RAPTOR_TEST_IMAGE to an image with sshd"
    fi
}

# Host keys are left out: each container makes its own when it first boots. The tests log in a thousand
# times and copy gigabytes, so sshd offers only a key exchange and a cipher that cost little processor time.
build() {
    folder=$(mktemp -d)
    trap 'rm -rf "$folder"' EXIT INT TERM
    say "building $image ($suite, about 20 s)"
    # Without a mirror argument mmdebstrap takes the distribution's default.
    # shellcheck disable=SC2086
    mmdebstrap --quiet --variant=apt --include=$PACKAGES --components=$components \
        --aptopt='Acquire::Languages "none"' \
        --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-include=/usr/share/doc/*/copyright' \
        --customize-hook='rm -f "$1"/etc/ssh/ssh_host_*' \
        --dpkgopt=force-unsafe-io \
        --customize-hook='mkdir -p "$1/run/sshd"' \
        --customize-hook='printf "KexAlgorithms curve25519-sha256\nCiphers aes128-gcm@openssh.com\n" \
            >"$1/etc/ssh/sshd_config.d/90-tests.conf"' \
        --customize-hook='chroot "$1" systemctl --quiet mask systemd-modules-load.service \
            systemd-udevd.service systemd-networkd.service console-getty.service getty.target &&
            chroot "$1" systemctl --quiet disable systemd-resolved.service &&
            rm -f "$1/etc/resolv.conf"' \
        "$suite" "$folder/root.tar" ${mirror:+"$mirror"} >&2 ||
        fail "mmdebstrap could not build the image: is the package mirror reachable?"
    docker import --change "LABEL raptor.test-base=$hash" --change 'CMD ["/bin/sh"]' \
        --message 'test hosts of raptor' "$folder/root.tar" "$image" >/dev/null ||
        fail "docker could not import the image"
    docker tag "$image" raptor-test-base:latest
}

command -v docker >/dev/null || fail "docker is missing: run docker.sh start first"
choose_suite
hash=$({ cat "$0"; echo "$suite"; } | sha256sum | cut -c 1-12)
image=raptor-test-base:$hash
if [ "${1:-}" = --force ] || ! docker image inspect "$image" >/dev/null 2>&1; then
    [ "${1:-}" != --find ] || exit 1
    command -v mmdebstrap >/dev/null || "$(dirname "$0")/packages.sh" mmdebstrap
    # On a new host, apt knows its mirror only after that installation has fetched the package lists.
    choose_suite
    build
fi
echo "$image"
