#!/bin/sh
# Implements the Nomad-specific functions for provisioning/keeper/keeper.sh.
set -eu
module=nomad
server=server
. /usr/local/lib/raptor-keeper/keeper.sh
readonly storage=$data/state
# The lifetime of certificates. With Nomad's default of one year, their expiry would break the cluster.
days=36500

# api PATH [CURL ARGUMENT]...: calls Nomad's API. The token is in a file, so that `ps` does not show it.
api() {
    path=$1
    shift
    curl --silent --max-time 10 --noproxy '*' --header "@$private/header" "$@" "http://127.0.0.1:4646/v1$path"
}

# Restricts access for two reasons. Until the ACLs are bootstrapped, the first caller gets the first token. And
# while Nomad restarts, any user could listen on its port and receive the token.
rules() {
    first='ip daddr 127.0.0.1 tcp dport 4646 meta skuid != 0 reject with tcp reset'
    [ ! -e "$data/has-acl" ] || first=
    answer='oifname "lo" tcp sport 4646 tcp flags & (syn | ack) == syn | ack'
    closed_ports 4646-4648 4648 "$first
        $answer meta skuid 0 accept
        $answer drop"
}

set_role() { echo "$1" >"$data/role" && sync "$data/role"; }

# certificate client|server: prints a new certificate, its key and the CA certificate. Without TLS, any client could
# claim to be a server.
certificate() (
    folder=$(TMPDIR=$private mktemp -d) && cd "$folder" || exit
    trap 'rm -rf "$folder"' EXIT
    read_secret ca >both && sed -n '/BEGIN CERT/,/END CERT/p' both >nomad-agent-ca.pem &&
        sed -n '/BEGIN.*KEY/,/END.*KEY/p' both >nomad-agent-ca-key.pem &&
        nomad tls cert create "-$1" -days $days >/dev/null 2>&1 &&
        jq -n --rawfile ca nomad-agent-ca.pem --rawfile cert "global-$1-nomad.pem" \
            --rawfile key "global-$1-nomad-key.pem" '{ca: $ca, cert: $cert, key: $key}'
)
unpack() { for part in ca cert key; do jq -re ".$part" "$1" >"$private/$part.pem" || return; done; }

create_secrets() (
    secrets=$(list_secrets) || exit
    lacks() { ! printf '%s\n' "$secrets" | grep -q "^$cluster-$1 "; }
    if lacks token; then store_secret token "authorises requests to Nomad" </proc/sys/kernel/random/uuid || exit; fi
    if lacks gossip-key; then
        head -c 32 /dev/urandom | base64 | store_secret gossip-key "encrypts Nomad's gossip" || exit
    fi
    if lacks ca; then
        folder=$(TMPDIR=$private mktemp -d) && cd "$folder" || exit
        trap 'rm -rf "$folder"' EXIT
        nomad tls ca create -days $days >/dev/null &&
            cat ./*.pem | store_secret ca "signs Nomad's certificates"
    fi
)

# On a full member, watches the secrets, and restarts Nomad if the secrets or the member's role have changed.
renew_credentials() {
    stamp=$(list_secrets | grep -E "^$cluster-(ca|gossip-key|token) ")
    [ "$(echo "$stamp" | wc -l)" = 3 ] || return
    [ "$role $stamp" != "$(cat "$private/stamp" 2>/dev/null)" ] || return
    if ! certificate "$role" >"$private/certificate"; then
        note problem "it cannot create a certificate from the secret $cluster-ca, so it keeps its old secrets;\
 run \`raptor secret rm $cluster-ca\` to generate a new one"
        # Check again in the next round, so that it also reports the problem.
        due=-999
        return 1
    fi
    if [ "$role" = server ]; then
        token=$(read_secret token) && key=$(read_secret gossip-key) || return
        echo "$token" >"$private/token"
        echo "X-Nomad-Token: $token" >"$private/header"
        echo "{\"server\": {\"encrypt\": \"$key\"}}" >"$private/gossip.json"
    fi
    stop
    rm -f "$storage/server/serf.keyring"
    unpack "$private/certificate" && echo "$role $stamp" >"$private/stamp"
}

run() {
    role=$(cat "$data/role" 2>/dev/null)
    [ -n "$role" ] || return
    if [ "$own_role" = full ]; then
        if is_due || ! grep -qs "^$role " "$private/stamp"; then renew_credentials; fi
        # Nomad would fail to start without a certificate for its role.
        grep -qs "^$role " "$private/stamp" || return
    fi
    curl --silent --fail --max-time 10 --unix-socket /var/run/docker.sock http://docker/_ping >/dev/null ||
        note problem "Docker does not answer, so Nomad cannot run containers; restart Docker"
    is_running || start
}

start() {
    # Only the founder may elect itself. Any other server without data would start a second cluster.
    expect=0
    [ ! -e "$data/founder" ] || expect=1
    jq -n --arg name "$name" --arg address "$address" --arg storage "$storage" --arg private "$private" \
        --arg role "$role" --arg own_role "$own_role" --arg servers "$servers" \
        --arg interface "$interface" --argjson expect $expect '{
        name: $name, data_dir: $storage, bind_addr: $address, addresses: {http: "127.0.0.1"},
        advertise: {http: $address, rpc: $address, serf: $address},
        disable_update_check: true, leave_on_interrupt: false, leave_on_terminate: false,
        log_file: "\($storage)/nomad.log", log_rotate_bytes: 10000000, log_rotate_max_files: 2,
        acl: {enabled: true},
        tls: {rpc: true, verify_server_hostname: true, ca_file: "\($private)/ca.pem",
            cert_file: "\($private)/cert.pem", key_file: "\($private)/key.pem"},
        consul: {auto_advertise: false, server_auto_join: false, client_auto_join: false},
        autopilot: {cleanup_dead_servers: false, last_contact_threshold: "5s",
            server_stabilization_time: "1s"},
        server: {enabled: ($role == "server"), bootstrap_expect: $expect, rejoin_after_leave: true,
            failover_heartbeat_ttl: "45s",
            server_join: {retry_join: ($servers | split(" ") - [$address]), retry_interval: "2s"}},
        client: {enabled: true, servers: ($servers | split(" ")),
            network_interface: $interface, preferred_address_family: "ipv4", meta: {raptor_role: $own_role},
            options: {"fingerprint.denylist": "env_aws,env_gce,env_azure,env_digitalocean"}}
    }' >"$data/config.json"
    set -- -config "$data/config.json"
    [ "$role" != server ] || set -- "$@" -config "$private/gossip.json"
    [ ! -d /etc/raptor-nomad.d ] || set -- "$@" -config /etc/raptor-nomad.d
    launch nomad agent "$@"
}

observe() {
    role=$(cat "$data/role" 2>/dev/null || echo none)
    if [ "$role" = none ]; then
        is_ours || [ -z "$(ss -Hltn 'sport = :4646 or sport = :4647')" ] || role=client
        return 0
    fi
    pause=1
    why="it is not responding; see $data/errors and $storage/nomad.log there"
    curl --silent --max-time 10 --noproxy '*' --output /dev/null http://127.0.0.1:4646/ || return
    pause=2
}

# Installs raptor's secret as the bootstrap token, and replaces any earlier bootstrap token.
bootstrap() {
    for _ in first again; do
        said=$(jq -R '{BootstrapSecret: .}' "$private/token" | api /acl/bootstrap --data-binary @-)
        case $said in
            *'"AccessorID"'*) break ;;
            *'reset index: '*)
                said=${said##*index: }
                echo "${said%%)*}" >"$storage/server/acl-bootstrap-reset"
                ;;
            *) why="its token was rejected: $said" && return 1 ;;
        esac
    done
    rm -f "$storage/server/acl-bootstrap-reset"
    own=$(printf %s "$said" | jq -re .AccessorID) || return
    for old in $(api /acl/tokens | jq -r '.[] | select(.Name == "Bootstrap Token").AccessorID'); do
        [ "$old" = "$own" ] || api "/acl/token/$old" --request DELETE
    done >/dev/null
}

list_nodes() {
    why=
    leader=$(api '/status/leader?stale' --fail | tr -d '"')
    leader=${leader%:*}
    [ -n "$leader" ] || return
    status=$(api /nodes --output "$nodes.json" --write-out '%{http_code}')
    if [ "$status" = 403 ] && [ "$leader" = "$address" ]; then
        bootstrap && status=$(api /nodes --output "$nodes.json" --write-out '%{http_code}')
    fi
    [ "$status" = 200 ] || return
    rm -f "$data/founder"
    : >"$data/has-acl"
    api /operator/autopilot/health | jq -re --slurpfile nodes "$nodes.json" --arg leader "$leader" '
        [.Servers[] | .Address |= sub(":.*"; "")] as $servers | select(any($servers[]; .Address == $leader)) |
        [$nodes[0][] | select(.Address | test("^[0-9.]+\\z"))] as $clients |
        [$clients[] | select(.Status == "ready").Address] as $ready |
        ($servers[] | "\(.Address) server \(if .Healthy and .Voter and IN(.Address; $ready[]) then "ready"
            elif .Healthy or (.Voter | not) then "joining" else "down" end) \(.ID)"),
        ($clients | map(.Address) - ($servers | map(.Address)) | unique[] |
            "\(.) client \(if IN($ready[]) then "ready" else "down" end) -")' 2>/dev/null
}

# The identity is a constant, because only the founder may elect itself.
identity() { echo nomad; }
has_ended() { ! is_running; }

local_data() {
    ls "$storage/host_volumes" 2>/dev/null
    grep -ls host_volume /etc/raptor-nomad.d/*
    return 0
}

contents() {
    all=$(api '/jobs?namespace=*' --fail && api '/vars?namespace=*' --fail) || return
    printf %s "$all" | jq -c '.[] | select((.ParentID // "") == "") |
        [.Namespace, .ID // .Path, .JobModifyIndex // .ModifyIndex]' | sort
}

found() { create_secrets && : >"$data/founder" && set_role server; }

force() {
    stop
    printf '[{"id": "%s", "address": "%s:4647", "non_voter": false}]\n' "$(cat "$storage/server/node-id")" \
        "$address" >"$storage/server/raft/peers.json" && rm -f "$storage/server/serf/snapshot"
}

# The client keeps its data, and its tasks keep running.
leave() {
    stop
    if [ -n "${1:-}" ] && [ -d "$storage/server" ]; then mv "$storage/server" "$1" || return; fi
    rm -rf "$storage/server" "$data/role" "$data/founder" "$data/has-acl"
    rm -f "$private/token" "$private/header" "$private/gossip.json" "$private/stamp"
}

# Only a worker gets a certificate. A full member reads the secrets itself.
invitation() { [ "$1" = full ] || certificate client; }
join() {
    [ "$own_role" = full ] || unpack "$private/invitation" || return
    : >"$data/has-acl"
    set_role client
}

serve() { set_role server; }
promote() { :; }
demote() {
    if is_alive "$2" && ! has_word "$fenced" "$2"; then ask "$(member "$2" 1)" accept; fi
    node=$(api /agent/members | jq -r --arg it "$2" '.Members[] | select(.Addr == $it).Name')
    api "/agent/force-leave?prune=true&node=$node" --request POST
    api "/operator/raft/peer?id=$1" --request DELETE
} >/dev/null

maintain() {
    # A server forwards requests about a client to that client, including the token.
    workers=$(awk 'NR == FNR { if ($5 == "worker") name[$2] = $1; next } $1 in name { print name[$1] }' \
        "$members" "$nodes" | xargs)
    [ -z "$workers" ] || note warning "a raptor worker is a client ($workers), and Nomad gives it your token\
 when you ask for its status, logs or files; give a machine that you distrust another server type"
    ! is_due || create_secrets
}

main "$@"
