# shellcheck shell=sh
# Boots a test host that keeps /usr/local, /var/lib and /srv on an ext4 loop device.
# If a power cut has left a copy of the disk, the host boots from that copy.
set -eu

if [ -e /disk.cut ]; then
    mv /disk.cut /disk.img
elif [ ! -e /disk.img ]; then
    truncate -s 4G /disk.img
    mkfs.ext4 -q /disk.img
fi

# A container has no device files for loop devices, and other tests may take the first free ones.
mknod /dev/loop-control c 10 237
for number in $(seq 0 127); do mknod "/dev/loop$number" b 7 "$number"; done

# The kernel releases this loop device together with the host's mounts, even if the test is killed.
# The options stop ext4 from saving files that nobody has synced.
mkdir -p /disk
mount -o loop,noauto_da_alloc,commit=600,noinit_itable /disk.img /disk
for directory in /usr/local /var/lib /srv; do
    [ -d "/disk$directory" ] || cp -a --parents "$directory" /disk
    mount --bind "/disk$directory" "$directory"
done
sync -f /disk

/usr/sbin/sshd -D -e &
wait
