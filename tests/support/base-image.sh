#!/bin/sh
# Usage: base-image.sh [--find | --force] [forky]
#
# Prints the name of the image of the test hosts: a small Debian with sshd. If the image is missing, this builds it
# from packages, so it needs this machine's package mirror and no image registry. With --find, this fails instead.
# With --force, this builds the image again.
#
# `forky` selects the second kind of host, which has the newest programs: Debian forky with sudo-rs as `sudo`,
# rust-coreutils first in PATH, and the containerd image store once Docker is installed.
#
# The name ends in a hash of this file and the suite, so an image that exists is up to date.
set -eu
PATH=$PATH:/usr/sbin:/sbin
umask 022

PACKAGES=openssh-server,iproute2,iptables,ca-certificates,curl,sudo,systemd-sysv,dbus,systemd-resolved
# The first three are not part of forky's base system.
FORKY_PACKAGES=mount,passwd,openssh-client,sudo-rs,rust-coreutils
STABLE_SUITE=trixie
DEBIAN_KEYRING=/usr/share/keyrings/debian-archive-keyring.gpg
# Selects the default image store of Docker 29 in older engines. Unlike the setting in daemon.json, this variable
# leaves that file to the module `docker`, as on a new machine.
CONTAINERD_STORE=TEST_INTEGRATION_USE_SNAPSHOTTER=1

say() { echo "base-image.sh: $*" >&2; }
fail() { say "$@"; exit 1; }

# mirror_of ORIGIN: prints the mirror from which this machine's apt gets that distribution, if there is one.
mirror_of() {
    apt-get indextargets --format '$(REPO_URI) $(ORIGIN) $(LABEL) $(COMPONENT)' 'Created-By: Packages' |
        awk -v origin="$1" '$2 == origin && $3 == origin && $4 == "main" { print $1; exit }'
}

# Sets `suite`, `origin` and `components`.
choose_suite() {
    . /etc/os-release
    origin=Debian components=main
    if [ "${ID:-}" != debian ] && [ "${ID:-}" != ubuntu ]; then
        fail "builds on Debian and Ubuntu only; set $variable to an image with sshd"
    elif [ "$kind" = forky ]; then
        suite=forky
    elif [ "$ID" = ubuntu ]; then
        suite=${VERSION_CODENAME:?} origin=Ubuntu components=main,universe
    elif [ -e /usr/share/keyrings/debian-archive-$STABLE_SUITE-stable.gpg ]; then
        suite=$STABLE_SUITE
    else
        suite=${VERSION_CODENAME:-$STABLE_SUITE}
    fi
}

# bootstrap OPTION...: writes the root file system to $directory/root.tar.
#
# Host keys are left out, because each container creates its own when it first boots. The tests log in a thousand
# times and copy gigabytes, so sshd offers only a key exchange and a cipher that cost little CPU time.
bootstrap() {
    # Without this argument, mmdebstrap takes the distribution's default mirror.
    mirror=$(mirror_of "$origin")
    mmdebstrap --quiet --variant=apt --include=$PACKAGES --components="$components" \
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
        "$@" "$suite" "$directory/root.tar" ${mirror:+"$mirror"} >&2 ||
        fail "mmdebstrap could not build the image: is the package mirror reachable?"
}

# import OPTION...: turns $directory/root.tar into the image.
import() {
    docker import --change "LABEL raptor.test-base=$hash" --change 'CMD ["/bin/sh"]' "$@" \
        --message 'test hosts of raptor' "$directory/root.tar" "$image" >/dev/null ||
        fail "docker could not import the image"
    docker tag "$image" "${image%:*}:latest"
}

build_forky() {
    # Older releases have no key that is named after forky. Its archive is also signed with the keys of Debian 12
    # and 13, which are in this keyring.
    [ -e $DEBIAN_KEYRING ] || "$(dirname "$0")/packages.sh" debian-archive-keyring
    # forky's index expires after a week. The hosts accept an older mirror only if this machine's apt does.
    checks_expiry=true
    eval "$(apt-config shell checks_expiry Acquire::Check-Valid-Until/b)"

    # The classic sudo stays installed for its sudoers and PAM files, and provides `visudo`.
    bootstrap --keyring=$DEBIAN_KEYRING --include=$FORKY_PACKAGES \
        --aptopt="Acquire::Check-Valid-Until \"$checks_expiry\"" \
        --customize-hook='chroot "$1" sh -ec "ln -s /usr/lib/cargo/bin/coreutils/* /usr/local/bin/
            dpkg-divert --quiet --local --rename /usr/bin/sudo
            ln -s sudo-rs /usr/bin/sudo
            echo '$CONTAINERD_STORE' >>/etc/environment
            mkdir -p /etc/systemd/system/docker.service.d
            printf \"[Service]\nEnvironment='$CONTAINERD_STORE'\n\" >/etc/systemd/system/docker.service.d/store.conf"'
    import --change "ENV $CONTAINERD_STORE"
}

build() {
    command -v mmdebstrap >/dev/null || "$(dirname "$0")/packages.sh" mmdebstrap
    directory=$(mktemp -d)
    trap 'rm -rf "$directory"' EXIT INT TERM
    say "building $image ($suite, about a minute)"
    if [ "$kind" = forky ]; then
        build_forky
    else
        bootstrap
        import
    fi
}

mode=
kind=base
variable=RAPTOR_TEST_IMAGE
for argument in "$@"; do
    case $argument in
    --find | --force) mode=$argument ;;
    forky) kind=forky variable=RAPTOR_TEST_FORKY_IMAGE ;;
    *) fail "unknown argument: $argument" ;;
    esac
done

command -v docker >/dev/null || fail "docker is missing: run docker.sh start first"
choose_suite
hash=$({ cat "$0"; echo "$suite"; } | sha256sum | cut -c 1-12)
image=raptor-test-$kind:$hash
if [ "$mode" = --force ] || ! docker image inspect "$image" >/dev/null 2>&1; then
    [ "$mode" != --find ] || exit 1
    build
fi
echo "$image"
