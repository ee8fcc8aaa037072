set -eu
if [ "$managers" = 4 ]; then
    echo "the variable managers must be 3 or 5: four tolerate no more failures than three" >&2
    exit 1
fi
# At boot, Docker opens its ports before the keeper runs.
if [ -d /run/systemd/system ]; then
    mkdir -p /etc/systemd/system/docker.service.d
    printf '[Service]\nExecStartPre=-%s -f /var/lib/raptor-swarm/rules\n' "$(command -v nft)" \
        >/etc/systemd/system/docker.service.d/raptor-swarm.conf
fi
[ -L /usr/local/bin/raptor-swarm ] ||
    tell "Swarm needs live-restore off: a restart or upgrade of Docker now stops all containers there"
ln -sfn /usr/local/lib/raptor-swarm/keeper /usr/local/bin/raptor-swarm
keep_running raptor-swarm /usr/local/lib/raptor-swarm/keeper
