# shellcheck shell=sh
# Boots a test host with systemd and cgroup v2, even if the engine's own machine uses cgroup v1.
set -eu

# These units would change the kernel, which the host shares with the machine that runs the tests.
for unit in systemd-sysctl.service systemd-binfmt.service proc-sys-fs-binfmt_misc.automount \
    systemd-modules-load.service systemd-udevd.service systemd-udev-trigger.service; do
    ln -sf /dev/null "/etc/systemd/system/$unit"
done

umount -R /sys/fs/cgroup
mount -t cgroup2 none /sys/fs/cgroup
mount --make-rshared /
export container=docker
exec /sbin/init
