# shellcheck shell=sh disable=SC2154
# The functions that inspect, claim and release a spare host. They run as root.
set -u
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin

# The claim is a symbolic link whose target names the cluster, the request and the machine. Creating a link is
# atomic, and fails if the link exists.
claim_link=$home-pool/claim
accepted=$home-pool/accepted-volumes

volumes() {
    for directory in "$home"/volumes/* "$home"/vagrant/*; do
        [ ! -d "$directory" ] || printf '%s\n' "$directory"
    done
    {
        timeout 20 docker volume ls --quiet 2>/dev/null ||
            for directory in /var/lib/docker/volumes/*; do
                [ ! -d "$directory" ] || printf '%s\n' "${directory##*/}"
            done
    } | grep -Evx '[0-9a-f]{64}'
}

leftover_volumes() {
    if [ -s "$accepted" ]; then volumes | grep -Fxv -f "$accepted"; else volumes; fi
}

report() {
    if [ -L "$claim_link" ]; then
        echo "@claim $(readlink "$claim_link")"
        for note in "$notes"/*; do [ ! -e "$note" ] || echo "@note ${note##*/}"; done
    elif [ -e "$machine_file" ]; then
        echo "@installed"
    else
        leftover_volumes | sed 's/^/@volume /'
    fi
    echo "@end"
}

# claim CLAIM
claim() {
    if [ -L "$claim_link" ] || [ -e "$machine_file" ] || [ -n "$(leftover_volumes)" ]; then return; fi
    mkdir -p "$home-pool" || exit
    ln -sn "$1" "$claim_link" || [ -L "$claim_link" ] || exit
    sync "$home-pool" 2>/dev/null || true
}

# accept VOLUME...
accept() {
    mkdir -p "$home-pool" && printf '%s\n' "$@" >>"$accepted" || exit
}

# release CLAIM GUEST_FILTER UNINSTALL_SCRIPT
release() {
    # Without the lock, a slow second release could uninstall the host's next member.
    if command -v flock >/dev/null && [ -d "$home-pool" ]; then
        exec 9<"$home-pool"
        flock 9
    fi
    [ "$(readlink "$claim_link")" = "$1" ] || return 0

    if [ -n "$3" ]; then
        # Apps may have written to the accepted volumes since the operator saw them.
        for note in "$notes"/*; do
            case ${note##*/} in '*' | copies.* | guest.*) ;; *) rm -f "$accepted" ;; esac
        done

        sh -c "$3" >/dev/null 9<&-
        if [ -e "$machine_file" ]; then
            echo "raptor could not be uninstalled" >&2
            exit 1
        fi
        for guest in $(timeout 20 docker ps --all --quiet --filter "$2" 2>/dev/null); do
            timeout 60 docker rm --force --volumes "$guest" >/dev/null || exit
        done
    fi

    rm "$claim_link" || exit
    rmdir "$home-pool" 2>/dev/null || true
}

forget() {
    rm -f "$accepted"
    rmdir "$home-pool" 2>/dev/null || true
}
