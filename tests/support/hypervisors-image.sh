#!/bin/sh
# Builds the image of a host on which the tests boot machines with libvirt and LXC. The host is a container, so that
# the bridges, leases and firewall rules affect nothing outside it. The image contains libvirt, QEMU, LXC, and
# Vagrant with its providers for libvirt and LXC. The guest images are in /opt/machine:
#
#   disk.qcow2, vmlinuz, initrd   a small Debian with cloud-init, for QEMU
#   libvirt.box, lxc.box          the same for Vagrant
#
#   hypervisors-image.sh          builds the image if it is missing, and prints its name
#   hypervisors-image.sh --force  rebuilds the image
#   hypervisors-image.sh --find   prints its name, or fails if it has not been built
#
# The name ends in a hash of the build scripts, so an existing image is always up to date. The build needs Docker,
# root, the package mirror that this machine's apt uses, and about two minutes.
set -eu
PATH=$PATH:/usr/sbin:/sbin
umask 022

# The last Debian release that has Vagrant, vagrant-libvirt and vagrant-lxc. Its QEMU (7.2) breaks newer kernels
# when it emulates a CPU, so QEMU comes from the backports.
HOST_SUITE=bookworm
HOST_PACKAGES=libvirt-daemon-system,libvirt-clients,dnsmasq-base,iptables,iproute2,lxc,vagrant
HOST_PACKAGES=$HOST_PACKAGES,vagrant-libvirt,vagrant-lxc,xorriso,jq,openssh-client,e2fsprogs,procps
for package in qemu-system-x86 qemu-system-common qemu-system-data qemu-utils seabios; do
    HOST_PACKAGES=$HOST_PACKAGES,$package/$HOST_SUITE-backports
done
MACHINE_SUITE=trixie
MACHINE_PACKAGES=linux-image-cloud-amd64,busybox,systemd-sysv,dbus,udev,openssh-server,iproute2,sudo
MACHINE_PACKAGES=$MACHINE_PACKAGES,netbase,cloud-init

say() { echo "hypervisors-image.sh: $*" >&2; }
fail() { say "$@"; exit 1; }

# Prints the Debian mirror that this machine's apt uses, or nothing if this machine does not run Debian.
mirror() {
    apt-get indextargets --format '$(REPO_URI) $(ORIGIN) $(LABEL) $(COMPONENT)' 'Created-By: Packages' |
        awk '$2 == "Debian" && $3 == "Debian" && $4 == "main" { print $1; exit }'
}

# bootstrap ARGUMENT...: bootstraps a Debian system without the files that nobody would read there.
bootstrap() {
    mmdebstrap --quiet --variant=apt --components=main --aptopt='Acquire::Languages "none"' \
        --dpkgopt='path-exclude=/usr/share/man/*' --dpkgopt='path-exclude=/usr/share/locale/*' \
        --dpkgopt='path-exclude=/usr/share/doc/*' --dpkgopt='path-include=/usr/share/doc/*/copyright' "$@" >&2
}

build() {
    [ "$(id -u)" = 0 ] || fail "only root may build it"
    command -v mmdebstrap >/dev/null || "$(dirname "$0")/packages.sh" mmdebstrap
    mirror=$(mirror)
    [ -n "$mirror" ] || fail "builds where apt has a mirror of Debian"
    folder=$(mktemp -d)
    trap 'rm -rf --one-file-system "$folder"' EXIT INT TERM
    say "building $image (two minutes)"
    # Stop the kernel package from building an initrd. Ours is a tenth of the size.
    INITRD=No bootstrap --include=$MACHINE_PACKAGES \
        --customize-hook="$here/machine-image.sh" $MACHINE_SUITE "$folder/machine.tar" "$mirror" &
    machine=$!
    bootstrap --include="$HOST_PACKAGES" --format=directory $HOST_SUITE "$folder/host" \
        "deb $mirror $HOST_SUITE main" "deb $mirror $HOST_SUITE-backports main" ||
        { kill $machine 2>/dev/null || true; fail "mmdebstrap could not build it: is the package mirror reachable?"; }
    wait $machine || fail "mmdebstrap could not build the machines' disk"
    mkdir -p "$folder/host/opt/machine/root"
    tar -C "$folder/host/opt/machine/root" -xf "$folder/machine.tar" --exclude='./dev/*'
    chroot "$folder/host" sh <"$here/hypervisors-furnish.sh"
    tar -C "$folder/host" -c . |
        docker import --change "LABEL raptor.test-hypervisors=$hash" --change 'CMD ["/bin/sh"]' - "$image" >/dev/null ||
        fail "docker could not import the image"
}

here=$(cd "$(dirname "$0")" && pwd)
command -v docker >/dev/null || fail "docker is missing: run docker.sh start first"
hash=$(cat "$here/hypervisors-image.sh" "$here/hypervisors-furnish.sh" "$here/machine-image.sh" | sha256sum | cut -c 1-12)
image=raptor-test-hypervisors:$hash
# Keep the build's output off standard output, which carries only the name of the image.
if [ "${1:-}" = --force ] || ! docker image inspect "$image" >/dev/null 2>&1; then
    [ "${1:-}" != --find ] || exit 1
    build >&2
fi
echo "$image"
