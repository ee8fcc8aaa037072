set -eu
# Prints the rules. The ports of sshd, and the port of the current SSH connection, stay open.
PATH=$PATH:/usr/sbin:/sbin
if [ -z "$ssh_ports" ]; then
    ssh_ports=$({
        # A ListenAddress can have a port of its own. The case of the keywords depends on the version.
        sshd -T 2>/dev/null | awk 'tolower($1) ~ /^(port|listenaddress)$/ { sub(/.*:/, "", $2); print $2 }'
        # With socket activation, systemd listens in place of sshd.
        for unit in ssh.socket sshd.socket; do
            systemctl -q is-active "$unit" 2>/dev/null || continue
            systemctl show --property Listen "$unit" | awk '{ sub(/.*[=:]/, "", $1); print $1 }'
        done
        printf '%s\n' "${SSH_CONNECTION:-}" | cut -d ' ' -s -f 4
    } | grep -E '^[0-9]+$' | sort -nu | tr '\n' ',' | sed 's/,$//;s/,/, /g') || true
fi
more() { [ -z "$2" ] || printf '        %s dport { %s } accept\n' "$1" "$2"; }
cat <<RULES
# Written by raptor's module firewall: allowed incoming traffic.
table inet raptor
delete table inet raptor
table inet raptor {
    chain input {
        type filter hook input priority filter; policy drop;
        ct state established,related accept
        ct state invalid drop
        iif lo accept
        iifname "$RAPTOR_INTERFACE" accept
        # raptor marks what containers send to a published port at this member's mesh address.
        meta mark 0x7a accept
        icmp type { echo-request, destination-unreachable, time-exceeded, parameter-problem } accept
        icmpv6 type { echo-request, destination-unreachable, packet-too-big, time-exceeded, parameter-problem, nd-router-advert, nd-neighbor-solicit, nd-neighbor-advert, mld-listener-query } accept
        ip6 saddr fe80::/10 udp dport 546 accept
        tcp dport { ${ssh_ports:-22} } accept
        udp dport $RAPTOR_MESH_PORT accept
$(more tcp "$tcp_ports")
$(more udp "$udp_ports")
    }
}
RULES
