# shellcheck shell=sh
# Imports this machine's installed system into its Docker engine, as the image $1. Home directories, the state of
# programs, and everything that identifies the machine are left out.
set -eu
umask 022
work=$(mktemp -d /var/tmp/raptor-image.XXXXXX)
trap 'rm -rf "$work"' EXIT

# The files that differ from the machine's own are staged here.
mkdir "$work/staged"
cd "$work/staged"
mkdir -p dev home proc run/lock sys var/cache var/empty var/lib var/log
mkdir -m 700 root
mkdir -m 1777 tmp var/tmp
ln -s /run var/run
ln -s /run/lock var/lock

cp -a /etc etc
rm -rf etc/ssh/ssh_host_* etc/machine-id etc/resolv.conf
find etc \( -name raptor -o -name 'raptor[-.]*' \) -prune -exec rm -rf {} +
# A file that only root may read probably contains a secret.
find etc -type d ! -perm -o+x ! -name sudoers.d ! -name sshd_config.d -prune -exec find {} -mindepth 1 -delete \;
find etc -type f ! -perm -o+r ! -name shadow ! -name gshadow ! -name sudoers ! -path '*sshd_config*' -delete
sed -i 's/^\([^:]*\):[^:]*/\1:*/' etc/shadow
# raptor logs in to a container as root, on port 22.
find etc/ssh -type f -path '*sshd_config*' -exec \
    sed -i -E '/^ *(PermitRootLogin|Port|ListenAddress|HostKey|AllowUsers|AllowGroups) /d' {} +

image=$1
set --
cd /
for path in bin sbin lib lib32 lib64 usr var/cache/debconf \
    var/lib/alternatives var/lib/apt var/lib/dpkg var/lib/pacman var/lib/pam var/lib/rpm var/lib/ucf; do
    [ ! -e "$path" ] || set -- "$@" "$path"
done

{
    tar --create --numeric-owner --one-file-system --exclude='usr/local/*/raptor*' \
        --exclude=lib/modules --exclude=lib/firmware --exclude='usr/share/doc/*' \
        -C "$work/staged" . -C / "$@" || : >"$work/failed"
} | docker import - >"$work/id"

# The name comes last, because the members would use an incomplete image.
if [ -e "$work/failed" ]; then
    docker rmi "$(cat "$work/id")"
    exit 1
fi
docker tag "$(cat "$work/id")" "$image"
