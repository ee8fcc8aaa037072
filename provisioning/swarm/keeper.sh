#!/bin/sh
# Implements the Swarm-specific functions for provisioning/keeper/keeper.sh.
set -eu
module=swarm
server=manager
. /usr/local/lib/raptor-keeper/keeper.sh

# api PATH [CURL ARGUMENT]...: calls the engine's API. `docker` would accept tokens only on its command line.
api() {
    path=$1
    shift
    out=$(curl --silent --show-error --max-time "${timeout:-10}" --write-out '\n%{http_code}' \
        --unix-socket /var/run/docker.sock "$@" "http://docker$path") || return
    case $out in
        *2??) printf %s "${out%???}" ;;
        *) printf %s "${out%???}" | jq -r .message >&2 && return 1 ;;
    esac
}
post() { timeout=60 api "$1" --header 'Content-Type: application/json' --data-binary @- >/dev/null; }

# Listen on all addresses. Docker does not restart a swarm whose listen address was missing at boot.
addresses() { printf '"ListenAddr": "0.0.0.0:2377", "AdvertiseAddr": "%s:2377"' "$address"; }
rules() { closed_ports '2377, 7946' '4789, 7946'; }

# Each time Docker starts on a node that has joined, it finds its own address from the route to the manager that
# invited it. That route is missing until the agent runs, and Docker would then fail to start.
pin_address() {
    [ -n "${root:-}" ] || root=$(api /info 2>/dev/null | jq -r '.DockerRootDir // empty')
    file=$root/swarm/docker-state.json
    grep -qsF '"LocalAddr":""' "$file" && grep -qF "\"AdvertiseAddr\":\"$address:" "$file" || return 0
    (umask 077 && jq -c --arg it "$address" '.LocalAddr = $it' "$file" >"$file.new") &&
        sync "$file.new" && mv -f "$file.new" "$file"
}

run() {
    pin_address
    [ -e /proc/net/ip_vs ] || modprobe -q ip_vs 2>/dev/null ||
        note warning "the kernel has no IPVS, so the addresses of services and the ingress ports do not\
 work; install the kernel module ip_vs, or use \`endpoint_mode: dnsrr\` and ports with \`mode: host\`"
}

observe() {
    role= why="Docker does not answer; wait a minute, and then restart it"
    state=$(api /_ping --head 2>/dev/null) || return
    state=$(printf %s "$state" | tr -d '\r' | sed -n 's/^Swarm: //p')
    # Docker 20 does not send this header, and no header identifies a manager that is waiting for its peers.
    case $state in '' | pending | error)
        state=$(timeout=30 api /info 2>/dev/null | jq -re '.Swarm |
            .LocalNodeState + (if .ControlAvailable then "/manager" else "" end) + " " + .Error') || return ;;
    esac
    case $state in
        inactive*) role=none ;;
        */manager*) role=server ;;
        active* | pending*) role=client ;;
        *)
            role=client
            if has_word "$servers $fenced" "$address"; then role=server; fi
            why="the swarm's state is $(one_line "$state"); see Docker's log, and restart or unlock it"
            return 1
            ;;
    esac
}

list_nodes() {
    why=
    timeout=5 api /nodes >"$nodes.json" 2>/dev/null || return
    leader=$(jq -r '.[].ManagerStatus | select(.Leader) | .Addr | sub(":.*"; "")' "$nodes.json")
    # After a recovery, the lost managers keep their role but have no manager status.
    jq -r '.[] | (.Spec.Role == "manager") as $wanted |
        (.ManagerStatus != null or $wanted and .Status.State == "ready") as $is_server | [
        (.ManagerStatus.Addr // .Status.Addr // "-" | sub(":.*"; "")),
        (if $is_server then "server" else "client" end),
        (if .Status.State == "ready" and
            (($is_server | not) or $wanted and .ManagerStatus.Reachability == "reachable")
            then "ready" else "down" end),
        .ID] | join(" ")' "$nodes.json"
}

identity() { api /swarm 2>/dev/null | jq -re .ID; }

# Also forgets the epoch, because any later swarm on this machine belongs to the machine's owner.
has_ended() {
    is_ours || return 0
    place=$(api /info 2>/dev/null | jq -re '.Swarm | select(.LocalNodeState | IN("active", "inactive"))
        | "at \(.NodeAddr)"') && [ "$place" != "at $(cut -d ' ' -f 2 "$data/epoch")" ] &&
        rm "$data/epoch"
}

local_data() { :; }

contents() {
    all=$(api /services && api /secrets && api /configs) || return
    printf %s "$all" | jq -cS '.[] | [.ID, .Spec]' | sort
}

found() { echo "{$(addresses)}" | post /swarm/init; }
force() { echo "{$(addresses), \"ForceNewCluster\": true}" | post /swarm/init; }

leave() {
    [ "$role" != none ] || return 0
    if [ -n "${1:-}" ]; then
        root=$(timeout=30 api /info | jq -re .DockerRootDir) && cp -a "$root/swarm" "$1" || return
    fi
    post '/swarm/leave?force=true' </dev/null
}

# Every node joins as a worker, so the manager token is never handed out.
invitation() {
    token=$(read_secret join-token) &&
        printf '"JoinToken": "%s", "RemoteAddrs": ["%s:2377"]' "$token" "$address"
}
join() {
    # If leaving took too long, Docker still holds its gossip port. The node would then join without a network.
    if [ "$role" = none ] && grep -qsE '^ *[0-9]+: [0-9A-F]+:1F0A [0-9A-F:]+ 0A ' /proc/net/tcp*; then
        echo "port 7946 is still in use, until you restart Docker there"
        return 1
    fi
    [ "$role" != none ] || printf '{%s, %s}' "$(addresses)" "$(cat "$private/invitation")" | post /swarm/join
}

# The member reports its own node id. Node names cannot be trusted, because any node can claim any name.
serve() { api /info | jq -re .Swarm.NodeID; }
promote() { docker node promote "$1" >/dev/null; }
demote() { timeout 30 docker node demote "$1" >/dev/null; }

# If the secret was deleted or rotated, replaces both of the swarm's tokens and stores the new token in the secret.
share_token() {
    [ -z "${shared:-}" ] || is_due || return 0
    secrets=$(list_secrets) && swarm=$(api /swarm) || return
    stamp=$(printf '%s\n' "$secrets" | grep "^$cluster-join-token ")
    token=$(printf %s "$swarm" | jq -r .JoinTokens.Worker)
    [ "$stamp $token" != "${shared:-}" ] || return 0
    shared= stored=
    [ -z "$stamp" ] || stored=$(read_secret join-token) || return
    if [ "$stored" = "$token" ]; then
        shared="$stamp $token"
    else
        index=$(printf %s "$swarm" | jq .Version.Index)
        printf %s "$swarm" | jq .Spec |
            post "/swarm/update?version=$index&rotateWorkerToken=true&rotateManagerToken=true" &&
            token=$(api /swarm | jq -re .JoinTokens.Worker) || return
        printf %s "$token" | store_secret join-token "joins the swarm as a worker"
    fi
}

# change ID FILTER [OLD ID]: rewrites a node with jq, where $old is the other node.
change() {
    index=$(jq --arg id "$1" '.[] | select(.ID == $id).Version.Index' "$nodes.json")
    jq --arg id "$1" --arg old "${3:-}" "(map(select(.ID == \$old))[0].Spec) as \$old |
        .[] | select(.ID == \$id).Spec | $2" "$nodes.json" | post "/nodes/$1/update?version=$index"
}

maintain() {
    if ! share_token; then
        note problem "its token cannot be stored as a secret; see the log of raptor-swarm there"
        return 1
    fi
    labelled=$(jq -r '.[] | "\(.ID)=\(.Spec.Labels["raptor.role"])"' "$nodes.json" | xargs)
    while read -r place kind health id; do
        its_role=$(member "$place" 5)
        if [ "$health" = ready ]; then
            [ -z "$its_role" ] || has_word "$labelled" "$id=$its_role" ||
                change "$id" ".Labels[\"raptor.role\"] = \"$its_role\""
        elif [ "$kind" = client ] && lasts "node-$id" 5; then
            # A member that has rejoined keeps its labels, because they may tie services to their data.
            new=$(awk -v it="$place" '$1 == it && $3 == "ready" { print $4; exit }' "$nodes")
            inherit='.Labels = $old.Labels + .Labels | .Availability = $old.Availability'
            if [ -z "$its_role" ] || { [ -n "$new" ] && change "$new" "$inherit" "$id"; }; then
                api "/nodes/$id?force=true" --request DELETE
            fi
        fi
    done <"$nodes"
    return 0
}

main "$@"
