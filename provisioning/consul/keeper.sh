#!/bin/sh
# Runs a Consul server on this machine's mesh address and maintains the Consul cluster. New servers join the
# cluster, and lost servers are removed. If a majority is lost, the remaining servers continue alone. If all are
# lost, new servers restore the latest snapshot from raptor's members. raptor's member list says which machines are
# running.
set -eu
module=consul
. /usr/local/lib/raptor-keeper/keeper.sh
family=address
registered=-999
kept=-99999
kept_index=

# Consul servers find each other, so the document has no record of them.
prepare() { :; }
is_ours() { :; }
has_ended() { false; }

# Removes brackets and port from `[ADDRESS]:PORT`.
bare() { printf %s "$1" | sed 's/^\[//; s/\]:[0-9]*$//'; }

# Consul authenticates nobody, neither on its API nor between servers. These rules therefore allow connections only
# from trusted users on the servers. Since version 1.14, servers also offer an API on port 8503.
rules() {
    list=$(awk -v type="$server_type" '$4 == type { printf ", %s", $2 }' "$members")
    cat <<RULES
    set servers { type ipv6_addr; elements = { $address$list }; }
    chain output {
        type filter hook output priority 0;
        ip daddr 127.0.0.1 tcp dport { 8500, 8503 } jump users
        ip6 daddr @servers tcp dport 8300-8302 jump users
        ip6 daddr @servers udp dport 8300-8302 jump users
    }
    chain users {
        meta skuid != { 0, $(id -u consul)${trusted_users:+, $trusted_users} } drop
    }
    chain input {
        type filter hook input priority 0;
        ip6 daddr $address ip6 saddr != @servers tcp dport 8300-8302 drop
        ip6 daddr $address ip6 saddr != @servers udp dport 8300-8302 drop
    }
RULES
}

run() {
    is_running && return
    mkdir -p "$data/state"
    chown consul "$data/state"
    cat >"$data/config.json" <<CONFIG
{
  "server": true,
  "bootstrap_expect": $bootstrap_expect,
  "datacenter": "$datacenter",
  "data_dir": "$data/state",
  "node_name": "$name",
  "node_meta": { "raptor": "server", "raptor_type": "$server_type" },
  "bind_addr": "$address",
  "advertise_addr": "$address",
  "client_addr": "127.0.0.1",
  "ports": { "grpc": -1 },
  "performance": { "raft_multiplier": $raft_multiplier },
  "disable_remote_exec": $([ "$remote_exec" = true ] && echo false || echo true),
  "disable_update_check": true,
  "leave_on_terminate": false,
  "skip_leave_on_interrupt": true,
  "rejoin_after_leave": true,
  "log_file": "$data/state/consul.log",
  "log_rotate_bytes": 10000000,
  "log_rotate_max_files": 2,
  "services": [{ "name": "raptor", "port": $mesh_port, "meta": { "type": "$server_type" } }]
}
CONFIG
    chown consul "$data/config.json"
    if setpriv --reuid consul --clear-groups true 2>/dev/null; then
        launch env HOME="$data/state" setpriv --reuid consul --clear-groups \
            consul agent -config-file "$data/config.json"
    else
        launch su -s /bin/sh consul -c "exec consul agent -config-file $data/config.json"
    fi
}

# Connects this server to the servers that it does not know yet.
join() {
    while read -r _ other status type _; do
        if [ "$status" = alive ] && [ "$type" = "$server_type" ] && [ "$other" != "$address" ] &&
            ! printf '%s\n' "$servers" | grep -qF "[$other]:8301 alive"; then
            consul join "[$other]" >/dev/null 2>&1 && say "joined $other"
        fi
    done <"$members"
}

# Removes servers that neither Consul nor raptor can reach.
tidy() {
    printf '%s\n' "$servers" | while read -r server place status; do
        if [ "$status" = failed ] && ! is_alive "$(bare "$place")"; then
            say "$server is gone"
            consul force-leave -prune "$server" >/dev/null 2>&1
        fi
    done
}

put() { curl --silent --show-error --fail --max-time 5 --request PUT --data "$2" "http://127.0.0.1:8500/v1/catalog/$1" >/dev/null; }

# Registers members without Consul in the catalog, and removes those that left.
register() {
    while read -r node place status type _; do
        [ "$type" != "$server_type" ] || continue
        health=$([ "$status" = alive ] && echo passing || echo critical)
        put register "{\"Node\":\"$node\",\"Address\":\"$place\",\"NodeMeta\":{\"raptor\":\"member\",\"external-node\":\"true\"},\"Service\":{\"Service\":\"raptor\",\"Port\":$mesh_port,\"Meta\":{\"type\":\"$type\"}},\"Check\":{\"Name\":\"raptor member\",\"CheckID\":\"raptor\",\"Status\":\"$health\"}}"
    done <"$members"
    consul catalog nodes -node-meta raptor=member 2>/dev/null | awk 'NR > 1 { print $1 }' |
        while read -r node; do
            grep -q "^$node " "$members" || put deregister "{\"Node\":\"$node\"}"
        done
    registered=$now
    cp "$members" "$data/registered"
}

# Names of secrets and artefacts may contain only lower-case letters, digits and -.
snapshot=consul-$(printf %s "$datacenter" | tr 'A-Z_' 'a-z-' | sed 's/-*$//')
# This key marks a Consul cluster that has restored its old values, or never had any.
mark=raptor/consul/begun

# On the leader of a new Consul cluster, restores the snapshot of an earlier cluster if there is one.
begin() {
    [ "$(consul kv get "$mark" 2>/dev/null)" = yes ] && return
    # Do not continue until it is known whether a snapshot exists. Otherwise, a new snapshot could replace it.
    list=$(raptor artefact ls -o json 2>/dev/null) || return 1
    case $list in
        *"\"name\": \"$snapshot\""* | *"\"name\":\"$snapshot\""*)
            raptor artefact get "$snapshot" "$data/snapshot" >/dev/null 2>&1 || return 1
            consul snapshot restore "$data/snapshot" >/dev/null 2>&1
            restored=$?
            rm -f "$data/snapshot"
            [ "$restored" = 0 ] || { say "cannot restore the snapshot"; return 1; }
            say "restored the snapshot of an earlier cluster"
            ;;
    esac
    consul kv put "$mark" yes >/dev/null 2>&1
}

# Stores an encrypted snapshot on all members, if a value has changed.
save() {
    [ "$snapshot_s" != 0 ] && [ $((now - kept)) -ge "$snapshot_s" ] || return
    kept=$now
    begin || return
    index=$(curl --silent --max-time 5 --output /dev/null --dump-header - \
        "http://127.0.0.1:8500/v1/kv/?keys&separator=/" | tr -d '\r' |
        awk 'tolower($1) == "x-consul-index:" { print $2 }')
    [ -n "$index" ] && [ "$index" != "$kept_index" ] || return
    (umask 077 && consul snapshot save "$data/snapshot" >/dev/null 2>&1) &&
        raptor artefact add --name "$snapshot" --seal "$snapshot" "$data/snapshot" >/dev/null 2>&1 &&
        kept_index=$index && say "stored a snapshot of index $index on all members"
    rm -f "$data/snapshot"
}

# Continues without the lost servers when there is no leader and most voting servers are lost. Every remaining
# server computes the same list, because they all know the same members.
recover() {
    list= total=0 left=0 own=no
    while read -r id place _; do
        total=$((total + 1))
        if is_alive "$(bare "$place")"; then
            left=$((left + 1))
            list="$list${list:+,}{\"id\":\"$id\",\"address\":\"$place\",\"non_voter\":false}"
            [ "$(bare "$place")" != "$address" ] || own=yes
        fi
    done <<PEERS
$peers
PEERS
    [ "$own" = yes ] && [ $((left * 2)) -le "$total" ] || return
    say "$left of $total servers are left and there is no leader: continuing without the others"
    stop
    printf '[%s]\n' "$list" >"$data/state/raft/peers.json"
    chown consul "$data/state/raft/peers.json"
    run
    held=
}

tend() {
    run
    servers=$(consul members 2>/dev/null | awk 'NR > 1 { print $1, $2, $3 }')
    if [ -z "$servers" ]; then
        note problem "it is not responding; see $data/errors and $data/state/consul.log there"
        return
    fi
    # Consul would still vote, but it would not handle events such as `consul exec`.
    if grep -qsx 1 /proc/sys/net/ipv6/conf/lo/disable_ipv6; then
        note problem "it cannot reach its own address; set the sysctl net.ipv6.conf.lo.disable_ipv6 to 0 there"
    fi
    join
    peers=$(consul operator raft list-peers -stale=true 2>/dev/null | awk 'NR > 1 { print $2, $3, $4 }')
    case $peers in
        *leader*)
            note ok "$(printf '%s\n' "$peers" | wc -l) servers with a leader"
            if printf '%s\n' "$peers" | grep -qF "[$address]:8300 leader"; then
                tidy
                save
                if [ $((now - registered)) -ge 60 ] || ! cmp -s "$members" "$data/registered"; then register; fi
            fi
            ;;
        *)
            note problem "it has no leader; wait. The first election needs $bootstrap_expect servers"
            if lasts leaderless "$recover_after_s" && [ -n "$peers" ]; then recover; fi
            ;;
    esac
}

main "$@"
