# The first process of a docker machine runs this at every start. The driver passes this text to `/bin/sh -c`,
# so any image with an sshd works.
set -eu

# Remove the keys from the environment, where `docker exec` and other processes could read them.
authorized_keys=${RAPTOR_AUTHORIZED_KEYS:-}
unset RAPTOR_AUTHORIZED_KEYS

# sshd must be started with its full path.
PATH=/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH
sshd=$(command -v sshd) || { echo 'this image has no sshd' >&2; exit 78; }

first_boot_done=/var/lib/raptor-machine/booted
if [ ! -e "$first_boot_done" ]; then
    # Keys in the image are the same on every machine: create new ones.
    rm -f /etc/ssh/ssh_host_*
    ssh-keygen -q -t ed25519 -N '' -C '' -f /etc/ssh/ssh_host_ed25519_key
    umask 077
    mkdir -p /root/.ssh "${first_boot_done%/*}"
    printf '%s\n' "$authorized_keys" >>/root/.ssh/authorized_keys
    : >"$first_boot_done"
    umask 022
fi

# Start the agent, if `raptor slave` has installed one.
if [ -x /usr/local/lib/raptor/boot ]; then
    /usr/local/lib/raptor/boot </dev/null &
fi

mkdir -p /run/sshd
rm -f /run/sshd.pid

# Write the host keys to the container's log as soon as sshd responds.
(
    tries=0
    until [ -s /run/sshd.pid ]; do
        tries=$((tries + 1))
        [ $tries -lt 1500 ] || exit 1
        sleep 0.02
    done
    cat /etc/ssh/ssh_host_*_key.pub
    echo 'raptor: sshd answers'
) </dev/null &

"$sshd" -D -e -o PidFile=/run/sshd.pid -o HostKey=/etc/ssh/ssh_host_ed25519_key \
    -o PasswordAuthentication=no -o KbdInteractiveAuthentication=no &
sshd_pid=$!

# `docker stop` signals only the first process. The agent needs the signal too, so that it can tell the other
# members to wait for this machine as they would during a reboot.
stop() {
    trap '' TERM INT
    raptor=/usr/local/lib/raptor/current/raptor
    if [ -x "$raptor" ]; then
        "$raptor" --home /var/lib/raptor agent stop </dev/null || true
    fi
    kill "$sshd_pid" 2>/dev/null || true
}
trap stop TERM INT

# The argument is the time at which the machine expires, in seconds since 1970. The engine then removes the machine.
# Sleeping can fail on a machine that has too many processes.
if [ -n "${1:-}" ]; then
    (
        until [ "$(date +%s)" -ge "$1" ]; do sleep 1 || true; done
        kill -KILL "$sshd_pid" $$
    ) </dev/null &
fi

# A signal interrupts `wait`, but does not terminate sshd.
status=0
while kill -0 "$sshd_pid" 2>/dev/null; do
    status=0
    wait "$sshd_pid" || status=$?
done
exit "$status"
