# Maintains a Consul, Swarm or Nomad cluster on the members of one server type. A module's script sets
# `module`, sources this file, defines the functions listed below, and calls `main`.
#
# Every module defines:
#   rules      prints the content of the module's nftables table
#   run        starts the module's daemon, unless it is already running
set -eu
# Do not exit on errors. The next round tries again.
set +e
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
library=/usr/local/lib/raptor-keeper/keeper.sh
home=/var/lib/raptor
data=/var/lib/raptor-$module
private=$data/private
# Lists the name, address, status, type and role of each member, oldest first.
members=$data/members
readonly library home data private members
# The key of the address in `raptor members -o json`.
family=ipv4
name= address= loaded= timers= held= report=
. "/usr/local/lib/raptor-$module/settings"
umask 022

say() { echo "$(date -u +%Y-%m-%dT%H:%M:%SZ) $*"; }
fail() { echo "$*" >&2; exit 1; }
raptor() { timeout 100 /usr/local/lib/raptor/current/raptor --home $home "$@" 9>&-; }
has_word() { case " $1 " in *" $2 "*) ;; *) return 1 ;; esac; }
# Shortens another command's output to one line that can be included in a report.
one_line() { printf %s "$1" | tr ';' , | tr -cs '[:print:]' ' ' | cut -c 1-200 | sed 's/ $//'; }

# note ok|problem|warning TEXT: adds a line for `raptor status`. In TEXT, advice follows the first semicolon.
note() { report="$report$1: $2
"; }
publish() {
    # Do not recreate raptor's home directory after `raptor clean`.
    [ -d $home/agent ] && mkdir -p $home/health || return
    printf %s "$report" >"$home/health/$module.new" && mv -f "$home/health/$module.new" "$home/health/$module"
}

# lasts KEY SECONDS: true if every round in the last SECONDS has called this function with KEY.
lasts() {
    since=$now
    case $timers in *" $1="*) since=${timers#*" $1="} && since=${since%% *} ;; esac
    held="$held $1=$since"
    [ $((now - since)) -ge "$2" ]
}

# Refreshes the member list, and this member's name, address and role. Fails if the agent is unreachable.
look() {
    raptor members -o json 2>/dev/null >"$members.json" || return
    if ! { [ -s "$data/id" ] && grep -qFf "$data/id" "$members.json"; }; then
        raptor status -o json 2>/dev/null | jq -r '.node // empty' >"$data/id"
    fi
    jq -r --arg family "$family" 'sort_by(.joined_at, .id)[] | [.name, .[$family], .status, .type, .role, .id]
        | map(if test("^[\\w.:-]+\\z")? // false then . else "-" end) | join(" ")' \
        "$members.json" >"$members.new"
    own=$(awk -v id="$(cat "$data/id")" '$6 == id { print $1, $2, $5 }' "$members.new")
    [ -n "$own" ] || return
    read -r name address own_role <<OWN
$own
OWN
    cut -d ' ' -f 1-5 "$members.new" >"$members"
}
# member ADDRESS COLUMN: prints one column of the member's line in the member list.
member() { awk -v it="$1" -v column="$2" '$2 == it { print $column; exit }' "$members"; }
is_alive() { [ "$(member "$1" 3)" = alive ]; }

# Reloads the firewall rules if the wanted rules have changed, or if something else has modified the loaded rules.
protect() {
    # The same ports may belong to a cluster that the machine's owner set up.
    is_ours || { release; return 0; }
    table="table inet raptor_$module"
    wanted=$(printf '%s\ndelete %s\n%s {\n%s\n}' "$table" "$table" "$table" "$(rules)")
    [ "$wanted$(nft --stateless list table inet "raptor_$module" 2>&1)" != "$loaded" ] || return 0
    if ! said=$(printf '%s\n' "$wanted" | nft -f - 2>&1); then
        note problem "its ports are not protected: $(one_line "$said"); check nftables there"
        return 1
    fi
    loaded=$wanted$(nft --stateless list table inet "raptor_$module" 2>&1)
    printf '%s\n' "$wanted" >"$data/rules.new" && mv -f "$data/rules.new" "$data/rules"
}

release() {
    [ -e "$data/rules" ] || return 0
    nft delete table inet "raptor_$module" 2>/dev/null
    rm -f "$data/rules"
}

# Recognises the module's daemon by `$data/config.json` in its arguments.
is_running() { grep -qsF "$data/config.json" "/proc/$(cat "$data/pid" 2>/dev/null)/cmdline"; }
launch() {
    : >"$data/errors"
    "$@" >/dev/null 2>>"$data/errors" 9>&- </dev/null &
    echo $! >"$data/pid"
    say "$module is running as process $!"
}
stop() {
    is_running || return 0
    kill "$(cat "$data/pid")"
    for _ in $(seq 100); do
        is_running || return 0
        sleep 0.2
    done
    kill -9 "$(cat "$data/pid")"
}

keep() {
    trap 'stop; exit 0' INT TERM HUP
    # Load the saved rules now, because the ports may open long before the agent starts.
    [ ! -e "$data/rules" ] || nft -f "$data/rules"
    # Replace any report from before the boot, which is out of date.
    note problem "it is starting; wait"
    publish
    version=$(cksum <$library)
    while [ "$(cksum <$library)" = "$version" ]; do
        flock 9
        now=$(cut -d . -f 1 /proc/uptime) timers=$held held= report= pause=2
        if look && prepare; then
            if [ "$address" = - ] || [ ! -e "/sys/class/net/$interface" ]; then
                note problem "it has no address on $interface; see the warnings of \`raptor status\`"
            elif protect; then
                tend
            fi
            publish
        elif [ ! -d $home/agent ] && has_ended; then
            # raptor was removed. The ports stayed closed for as long as the module's cluster was running here.
            release
            pause=10
        elif [ -n "$name" ]; then
            protect
        else
            pause=1
        fi
        flock -u 9
        [ ! -s "$data/errors" ] || [ "$(wc -c <"$data/errors")" -lt 1000000 ] || : >"$data/errors"
        sleep $pause &
        wait $!
    done
    stop
}

main() {
    mkdir -p "$private" && chmod 700 "$private" && exec 9>>"$private/lock" || fail "run this as root"
    case ${0##*/}:$* in
        keeper:) keep ;;
        *:recover | *:recover\ --force | *:recover\ --empty | *:accept\ * | *:serve\ *)
            flock -w 60 9 || fail "the keeper of $module is busy; try again"
            look && prepare || fail "raptor's agent is not responding on this machine"
            "command_$1" "${2:-}" "${3:-}"
            ;;
        *) fail "usage: raptor-$module recover [--force | --empty]" ;;
    esac
}

# The rest of this file is for clusters that do not form by themselves. The oldest full member bootstraps the
# cluster. From then on, the cluster's own leader invites the other members and chooses the servers. Consul
# overrides `prepare`, `tend`, `is_ours` and `has_ended`.
#
# The module sets `server` and `servers_wanted`, and defines:
#   observe           sets `role` to none, client or server; sets `why` and fails if the role is unknown
#   list_nodes        on a server: sets `leader` to an address, and prints ADDRESS client|server HEALTH ID for
#                     each node, where HEALTH is ready, joining or down; fails without a quorum
#   identity          on a server with a leader: prints an id that distinguishes this cluster from later ones
#   has_ended         true if no part of the cluster that this machine joined still runs here
#   contents          prints what users have stored
#   local_data        prints the names of data on this machine that Docker does not know
#   found             bootstraps an empty cluster
#   force             makes this server the only one
#   leave [DIRECTORY] leaves the cluster, and saves a server's data in DIRECTORY
#   invitation ROLE   on the leader: prints what a member with that raptor role needs in order to join
#   join              joins with the file `$private/invitation`
#   serve             prepares this client to be a server, and prints its id
#   promote ID, demote ID ADDRESS, maintain     on the leader
#
# Each bootstrap or recovery starts an epoch. The document names the current epoch, and lists the servers and the
# fenced members of each epoch. A member is fenced if it may have continued in an older epoch. The firewall blocks a
# fenced member until it has left its old cluster.
cluster=$module
[ "$server_type" = "$module" ] || cluster=$module-$(printf %s "$server_type" | tr 'A-Z_.' 'a-z--')
nodes=$data/nodes
invited=$private/invited
readonly nodes invited
due=-999 promoted=-999 count_before= unwilling= promotion_error=

prepare() {
    epoch= joined_as=
    [ ! -s "$data/epoch" ] || read -r epoch joined_as <"$data/epoch"
    # An unreadable record must not be mistaken for a missing record.
    fields=$(raptor config get user -o json 2>/dev/null | jq -re --arg cluster "$cluster" '
        (.[$cluster] // {}) as $it | ($it.current // "" | split(" ")) as [$current, $base]
        | [$current, $base, ($it[$current // ""] | .servers, .fenced, .id)] | map(. // "") | join("|")') &&
        [ -n "$fields" ] || return
    IFS='|' read -r current base servers fenced cluster_id <<FIELDS
$fields
FIELDS
    # The servers of a superseded cluster keep talking to each other until they are invited.
    shut_out=$fenced
    if has_word "$fenced" "$address"; then shut_out=; fi
}
record() { raptor config set "user.$cluster.$1" "\"$2\"" >/dev/null 2>&1 </dev/null; }
enter() { epoch=$1 joined_as=$address && echo "$1 $address" >"$data/epoch" && sync "$data/epoch"; }
is_ours() { [ -s "$data/epoch" ]; }
# True if somebody has left the cluster on this machine and bootstrapped another. The keeper must neither invite
# members to that new cluster nor discard it.
is_replaced() { [ -n "$cluster_id" ] && own_id=$(identity) && [ "$own_id" != "$cluster_id" ]; }
is_current() { [ "$epoch" = "$current" ] && [ "$joined_as" = "$address" ]; }
digest() { stored=$(contents) && printf %s "$stored" | sha256sum | cut -c 1-16; }
recovery() { printf '`raptor exec %s raptor-%s recover%s`' "$name" "$module" "${1:+ $1}"; }

# closed_ports TCP UDP: prints rules that open the ports only to this cluster's nodes and to full members, and only
# on the mesh.
closed_ports() {
    peers=$(awk -v type="$server_type" -v out=" $shut_out " '$2 != "-" && ($4 == type || $5 == "full") &&
        !index(out, " " $2 " ") { printf ", %s", $2 }' "$members")
    cat <<RULES
    chain input {
        type filter hook input priority 0;
        tcp dport { $1 } jump peers
        udp dport { $2 } jump peers
    }
    chain peers {
        iifname "lo" accept
        iifname "$interface" ip saddr { 127.0.0.1$peers } accept
        drop
    }
    chain output {
        type filter hook output priority 0;
        ${shut_out:+ip daddr { $(echo $shut_out | sed 's/ /, /g') \} jump fence}
        ${3:-}
    }
    chain fence {
        tcp dport { $1 } reject with tcp reset
        udp dport { $2 } drop
    }
RULES
}

tend() {
    run
    if ! observe; then
        note problem "$why"
    elif [ "$role" = server ] && [ -n "$epoch" ]; then
        tend_server
    elif [ "$role" != none ] && [ -z "$epoch" ]; then
        note problem "it is in a cluster that raptor did not set up; leave that cluster, and it will join raptor's cluster"
    elif [ -e "$private/invitation" ]; then
        pause=1
        said=
        if ! has_word "$fenced" "$address" && said=$(join 2>&1); then
            rm -f "$private/invitation"
            : >"$data/joined"
            say "joined"
        fi
        note problem "it is joining${said:+: $(one_line "$said")}; wait"
    elif [ -z "$current" ] || [ "$current" = "$(cat "$data/claim" 2>/dev/null)" ]; then
        pause=1
        begin
    elif [ -n "$servers" ] && [ -z "$(living_servers)" ]; then
        note problem "it cannot reach any $server; start one, or run \`raptor doctor\` to check the network. Only if\
 all are gone for good, run \`raptor exec NODE raptor-$module recover --empty\` to start over without their data"
    elif [ "$role" = none ]; then
        pause=1
        note problem "it has not joined yet; wait until the leader invites it"
    fi
    report_data
    for copy in "$private"/superseded-*; do
        [ ! -e "$copy" ] || note warning "its data was replaced by the $server data of a recovered cluster;\
 if nothing is missing, delete the old data in $copy there"
    done
}

# Reports local data, because raptor's rules do not destroy a machine that has data. The volumes of raptor's own
# services are skipped, because raptor already knows them.
report_data() {
    if is_due && found=$(curl --silent --fail --max-time 10 --unix-socket /var/run/docker.sock \
        http://docker/volumes); then
        found=$(printf %s "$found" | jq -r '.Volumes // [] | .[] | select(.Driver == "local" and
            (.Labels["raptor.cluster"] | not)).Name') && volumes=" $found$(local_data)"
    fi
    [ -z "${volumes:-}" ] || note data "$(printf %s "$volumes" | grep -q '[^ ]' && echo volumes)"
}

living_servers() { for it in $servers; do if is_alive "$it"; then echo "$it"; fi; done; }
has_majority() {
    left=$(living_servers | wc -l) total=$(echo "$servers" | wc -w)
    [ $((left * 2)) -gt "$total" ]
}

# Bootstraps the cluster. A member records its claim one round before it bootstraps. If two members both consider
# themselves the oldest, one of them therefore backs off.
begin() {
    oldest=$(awk -v type="$server_type" '$4 == type && $5 == "full" { print $1; exit }' "$members")
    if [ -z "$oldest" ] && [ "$own_role" = full ] && ! lasts untyped 30; then
        # The agent learns its server type after the modules have run.
        note problem "it is starting; wait"
    elif [ -z "$oldest" ]; then
        note problem "no full member has the server type $server_type; add one, because a worker cannot be a $server"
    elif [ -n "$current" ]; then
        if said=$(enter "$current" && protect && leave 2>&1 && found 2>&1); then
            rm -f "$data/claim"
            say "bootstrapped the cluster"
        fi
        note problem "it is bootstrapping the cluster${said:+: $(one_line "$said")}; wait"
    else
        if [ "$oldest" = "$name" ] && [ "$joined_as" != "$address" ]; then
            claim=$name-$(date +%s)
            echo "$claim" >"$data/claim" && record "$claim.servers" "$address" &&
                record current "$claim $(printf '' | sha256sum | cut -c 1-16)"
        fi
        note problem "it is waiting for $oldest to bootstrap the cluster; if $oldest is gone, run \`raptor prune\`"
    fi
}

tend_server() {
    [ ! -e "$data/claim" ] || rm "$data/claim"
    leader=
    list_nodes >"$nodes.new" || leader=
    # raptor detects a dead member sooner than the orchestrator does, especially after an election.
    awk -v out=" $fenced " 'NR == FNR { up[$2] = $3 == "alive" || $3 == "suspect"; next }
        { print $1, $2, (up[$1] && !index(out, " " $1 " ") ? $3 : "down"), $4 }
    ' "$members" "$nodes.new" >"$nodes"
    if [ -z "$current" ] && [ "$leader" = "$address" ]; then
        record current "$epoch unknown"
    elif [ "$joined_as" != "$address" ]; then
        note problem "its mesh address has changed; if no other $server works, run $(recovery --force) to\
 continue from this one"
    elif [ -n "$current" ] && ! is_current; then
        note problem "another $server has recovered the cluster, and this one has not joined it; if this\
 persists, both have changes: run \`raptor exec NODE raptor-$module recover --force\` to keep NODE's changes and\
 discard the others"
    elif [ -z "$leader" ]; then
        without_leader
    elif is_replaced; then
        note problem "it leads a new cluster that raptor did not set up; leave that cluster, and it will rejoin.\
 To make the others join the new cluster instead, run $(recovery --force)"
    else
        note ok "$(awk -v server="$server" '$3 == "ready" { ready++ }
            $2 == "server" { all++; up += $3 == "ready" }
            END { printf "%d of %d %ss, %d nodes ready", up, all, server, ready }' "$nodes")"
        [ "$leader" != "$address" ] || lead
    fi
}

without_leader() {
    if has_majority || [ "$total" = 0 ]; then
        pause=1
        advice="wait for the election"
        if lasts leaderless 60; then
            advice="check the other ${server}s. If they cannot be repaired, run $(recovery --force) to continue\
 without them"
        fi
        note problem "it has no leader${why:+: $(one_line "$why")}; $advice"
        return
    fi
    note problem "the quorum is lost: $left of $total ${server}s are left; start the others. If they are\
 gone for good, run $(recovery) to continue without them"
    if [ "$recover_after_s" != 0 ] && lasts lost "$recover_after_s" &&
        [ "$(living_servers | head -n 1)" = "$address" ]; then
        take_over unknown force
    fi
}

# take_over BASE force|found|true: starts an epoch with this member as the only server. Fences the others first.
take_over() {
    new=$name-$(date +%s)
    rm -rf "$invited"
    fenced=$(awk -v own="$address" -v old=" $servers $fenced " -v how="$2" -v type="$server_type" '
        $2 == own || $2 == "-" { next }
        index(old, " " $2 " ") || $4 == type && (how == "found" || $3 != "alive") {
            printf "%s%s", gap, $2; gap = " "
        }' "$members")
    record "$new.fenced" "$fenced" && record "$new.servers" "$address" && record current "$new $1" &&
        enter "$new" && prepare && protect && say "continuing without the other ${server}s" && "$2"
}

command_recover() {
    [ "$own_role" = full ] || fail "$name is a raptor worker, so it cannot be a $server"
    observe || [ "$role" = server ] || fail "$why"
    if [ "$1" = --empty ]; then
        [ "$role" = server ] || [ -z "$(living_servers | grep -vxF "$address")" ] ||
            fail "a $server is still alive: recover on that $server to keep the data"
        if [ "$role" = server ] && list_nodes >/dev/null; then
            fail "the cluster has a leader, so nothing was changed"
        fi
        set_aside && take_over unknown found
    elif [ "$role" != server ]; then
        fail "$name is not a $server: run this on a $server that \`raptor status\` names"
    elif [ "$1" = --force ]; then
        take_over any force
    elif [ -n "$current" ] && ! is_current; then
        fail "another $server has recovered the cluster; add --force to discard its changes and keep the local ones"
    elif has_majority; then
        fail "most ${server}s are alive, so nothing was changed; repair them, or add --force"
    elif [ -n "$servers" ] && ! has_word "$servers" "$address"; then
        fail "$name was replaced as a $server, so its data is stale: recover on another $server, or add --force"
    else
        take_over unknown force
    fi || fail "the recovery has failed; run \`raptor status\` for details"
    rm -f "$home/health/$module" "$private/invitation"
    flock -u 9
    for _ in $(seq 240); do
        if grep -qs '^ok' "$home/health/$module"; then
            echo "$name is now the leader and will choose new ${server}s"
            return
        fi
        sleep 0.5
    done
    fail "$name has not become the leader yet; run \`raptor status\` for details"
}

set_aside() {
    if [ "$role" = server ]; then leave "$private/superseded-$(date -u +%Y%m%dT%H%M%S)"; else leave; fi
}

# command_accept EPOCH LEADER: accepts an invitation. The leader sends one if this member is missing from its
# cluster, or is no longer a server there.
command_accept() {
    [ "$1" = "$current" ] || fail "it knows of another recovery"
    # After a boot, the agent starts before Docker.
    deadline=$(($(date +%s) + 30))
    until observe || [ -n "$role" ]; do
        [ "$(date +%s)" -lt $deadline ] || fail "$why"
        sleep 1
    done
    [ "$role" = none ] || [ -n "$epoch" ] || fail "it is in a cluster that raptor did not set up"
    # If this member has just joined, the leader may not have noticed yet.
    if [ "$role" = client ] && is_current && [ -n "$(find "$data/joined" -mmin -1 2>/dev/null)" ]; then
        return
    elif [ "$role" = server ] && ! is_current; then
        if [ "$base" != any ] && list_nodes >/dev/null && [ "$(digest)" != "$base" ]; then
            fail "it is running a second cluster with its own changes"
        fi
        set_aside
    elif [ "$role" = server ] && list_nodes >/dev/null && [ "$leader" != "$2" ]; then
        fail "it is a $server in a cluster with another leader"
    else
        leave
    fi || fail "it cannot leave its old cluster, but a reboot may fix that"
    rm -f "$data/claim"
    cat >"$private/invitation" && enter "$1"
}

command_serve() {
    [ "$1" = "$current" ] && [ "$own_role" = full ] || fail "it knows of another recovery"
    enter "$1" && serve
}

# ask NAME accept|serve: runs the command on a member, and passes standard input on. Prints the command's output, or
# the reason why it failed.
ask() {
    raptor exec --on "$1" --timeout 90s -i -o json -- "/usr/local/bin/raptor-$module" "$2" "$epoch" \
        "$address" 2>/dev/null | jq -rs 'first | if .exit_status == 0 then .stdout else
            (.error // .stderr // "it is not responding") | halt_error end' 2>&1
}

lead() {
    # `base` is a digest of the stored contents. A superseded cluster with the same digest can be discarded without
    # losing data.
    if [ "$base" = unknown ]; then
        base=$(digest) && record current "$epoch $base"
        pause=1
        return
    fi
    if [ -z "$cluster_id" ]; then own_id=$(identity) && record "$epoch.id" "$own_id" || return; fi
    actual=$(awk '$2 == "server" { print $1 }' "$nodes" | sort -u | xargs)
    # The keeper removes servers one at a time. If most are gone at once, somebody has recovered this server
    # manually, and the others may have continued without it. Like any recovery, that needs a new epoch.
    kept=$(for it in $servers; do if has_word "$actual" "$it"; then echo "$it"; fi; done | wc -l)
    if [ $((kept * 2)) -lt "$(echo "$servers" | wc -w)" ]; then
        pause=1
        if lasts forced 2; then take_over unknown true; fi
        return
    fi
    maintain || return
    [ "$actual" = "$servers" ] || record "$epoch.servers" "$actual"
    choose_servers
    mkdir -p "$invited"
    while read -r other place status type its_role; do
        [ "$type" != "$server_type" ] && ! has_word "$fenced" "$place" || [ "$place" = - ] ||
            tend_member </dev/null
    done <"$members"
}

# Makes at most one change per round, and removes a dead server before adding its successor. The quorum therefore
# never exceeds the number of live servers.
choose_servers() {
    spare= count=0 extra= is_sound=yes
    while read -r other place status type its_role; do
        if [ "$status $type $its_role" = "alive $server_type full" ] &&
            grep -q "^$place client ready " "$nodes" && [ "${spare:-$unwilling}" = "$unwilling" ]; then
            spare=$other
        fi
    done <"$members"
    while read -r place kind health id; do
        [ "$kind" = server ] || continue
        count=$((count + 1))
        other=$(member "$place" 1)
        if [ "$(member "$place" 5)" != full ] || has_word "$fenced" "$place"; then
            :
        elif [ "$place" = "$address" ]; then
            continue
        elif [ "$health" = ready ]; then
            extra="$id $place"
            continue
        else
            advice="wait"
            [ "$health" = joining ] || is_sound= advice="start it"
            note problem "the $server $other is $health; $advice. After $replace_after_s s another full\
 member with the server type $server_type takes its place"
            # A server whose machine is alive may only be slow. It can rejoin, so demoting it needs no successor.
            lasts "server-$place" "$replace_after_s" || continue
            if is_alive "$place"; then [ $((now - since)) -ge 60 ]; else [ -n "$spare" ]; fi || continue
        fi
        demote "$id" "$place" </dev/null || continue
        say "${other:-$place} is no longer a $server"
        pause=1
        return
    done <"$nodes"
    if [ "$count" -gt "$servers_wanted" ]; then
        # shellcheck disable=SC2086
        [ "$(grep -c ' server ready ' "$nodes")" != "$count" ] || demote $extra </dev/null
    elif [ "$count" -lt "$servers_wanted" ] && [ -n "$spare" ]; then
        note problem "it has $count of $servers_wanted ${server}s$promotion_error; wait for $spare"
        pause=1
        # The most recently promoted server may not be in the list yet.
        if [ -n "$is_sound" ] && { [ "$count" != "$count_before" ] || [ $((now - promoted)) -ge 30 ]; }; then
            promoted=$now count_before=$count unwilling=$spare promotion_error=
            say "$spare becomes a $server"
            said=$(ask "$spare" serve </dev/null) && said=$(promote "$said" 2>&1) ||
                promotion_error=", and $spare cannot become one: $(one_line "$said")"
        fi
    elif [ "$count" -lt 3 ]; then
        note warning "it has $count of $servers_wanted ${server}s, so losing one stops the cluster; add full\
 members with the server type $server_type"
    else
        count_before=
    fi
}

# Invites a member that is missing from the cluster. The invitation runs in the background, because a worker may be
# slow to respond.
tend_member() {
    answer=$invited/$other
    state=$(awk -v it="$place" '$1 == it { print $2, $3 }' "$nodes" | xargs)
    asks=$(find "$answer.asked" -mmin -2 2>/dev/null)
    if has_word "$fenced" "$place"; then
        state=
        if [ -e "$answer.accepted" ]; then
            fenced=$(echo "$fenced" | tr ' ' '\n' | grep -vxF "$place" | xargs)
            record "$epoch.fenced" "$fenced" && rm -f "$answer.accepted"
            return
        fi
    fi
    # raptor itself reports a member that is not alive.
    if [ "$status" != alive ] || has_word "$state" server || has_word "$state" ready; then
        rm -f "$answer" "$answer".*
        return
    fi
    why=$(cat "$answer.error" 2>/dev/null)
    note problem "$other is not a working node${why:+: $(one_line "$why")}; wait, or see the log of\
 raptor-$module there"
    lasts "member-$place" 10 || pause=1
    [ -z "$asks" ] || return
    # Give a node that is down time to reconnect, because rejoining stops its tasks.
    [ -z "$state" ] || [ $((now - since)) -ge 60 ] || return
    # Back off, because each attempt adds an event to the journal.
    last=0 delay=0
    [ ! -e "$answer" ] || read -r last delay <"$answer"
    [ "$now" -ge $((last + delay)) ] || [ "$last" -gt "$now" ] || return
    echo "$now $((delay == 0 ? 20 : delay > 150 ? 300 : delay * 2))" >"$answer"
    rm -f "$answer".*
    say "inviting $other"
    : >"$answer.asked"
    if said=$(text=$(invitation "$its_role") && printf %s "$text" | ask "$other" accept); then
        mv "$answer.asked" "$answer.accepted"
    else
        printf %s "$said" >"$answer.error"
        rm -f "$answer.asked"
    fi 9>&- &
}

# Prints the name of each raptor secret, and the time at which its value was set.
list_secrets() { raptor secret ls -o json 2>/dev/null | jq -re '"", (.[] | "\(.name) \(.set_at)")'; }
# True in the first round, and then every ten seconds. Use this for work that is rarely needed.
is_due() { [ "$now" = "$due" ] || { [ $((now - due)) -ge 10 ] && due=$now; }; }
# store_secret NAME NOTE: stores standard input as the value of a secret.
store_secret() {
    raptor secret set "$cluster-$1" --note "$2; run \`secret rm\` to generate a new one" >/dev/null 2>&1
}
read_secret() { raptor secret get "$cluster-$1" 2>/dev/null </dev/null; }
