#!/usr/bin/env bash
# Usage, as root: packages.sh PACKAGE...
#
# Installs Debian packages without starting their services, now or at boot. The tests need only the binaries,
# and a listening sshd or nginx would expose this host.
set -euo pipefail
export DEBIAN_FRONTEND=noninteractive
PATH=$PATH:/usr/sbin:/sbin

PACKAGES=("$@")
# Packages ask this script whether they may start a service, and 101 means no. See invoke-rc.d(8).
POLICY=/usr/sbin/policy-rc.d
CREATED_POLICY=no

disable_service() {
    if [ -d /run/systemd/system ]; then
        # Only some services have a socket unit.
        systemctl disable --now "$1.socket" 2>/dev/null || true
        systemctl disable --now "$1.service"
    else
        update-rc.d "$1" disable && service "$1" stop
    fi
}

clean_up() {
    local package
    [ "$CREATED_POLICY" = no ] || rm -f "$POLICY"

    for package in "${PACKAGES[@]}"; do
        case $package in
        openssh-server) disable_service ssh ;;
        caddy) disable_service caddy ;;
        nginx-light) disable_service nginx ;;
        prometheus) disable_service prometheus ;;
        docker.io) disable_service docker ;;
        cloud-init) touch /etc/cloud/cloud-init.disabled ;;
        esac >&2 || echo "packages.sh: cannot disable the service of $package; check whether it runs" >&2
    done
}

install() { apt-get -qq install -y --no-install-recommends "$@" >/dev/null; }

if [ "$(id -u)" != 0 ] || ! command -v apt-get >/dev/null; then
    echo "packages.sh: installing $* needs root and apt-get" >&2
    exit 1
fi
echo "packages.sh: installing $*" >&2

# The trap also runs if the installation is interrupted.
trap clean_up EXIT
if [ ! -e "$POLICY" ]; then
    CREATED_POLICY=yes
    printf '#!/bin/sh\nexit 101\n' >"$POLICY"
    chmod 755 "$POLICY"
fi

apt-get -qq update >&2
# One call is much faster, but it fails completely if this distribution lacks one of the packages.
status=0
if ! install "$@"; then
    for package in "$@"; do
        install "$package" || status=1
    done
fi
exit "$status"
