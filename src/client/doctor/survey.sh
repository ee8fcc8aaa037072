# Prints what `raptor doctor` judges, in sections. It changes nothing. The caller sets `home` and `binary`.
exec 2>&1
section() { printf '\n=== %s\n' "$1"; }
has() { command -v "$1" >/dev/null 2>&1; }
within() { if has timeout; then timeout -s KILL "$@"; else shift; "$@"; fi; }
resolves() {
  if ! has getent; then echo unknown; elif within 3 getent hosts "$1" >/dev/null; then echo yes; else echo no; fi
} 2>/dev/null
section first_time; date +%s
section machine; cat "$home/agent/agent.json"
section system; uname -a; sed -n 's/^PRETTY_NAME=//p' /etc/os-release; cat /proc/uptime /proc/loadavg
section systemd; [ ! -d /run/systemd/system ] || echo yes
section process
pid=$(cat "$home/agent/agent.lock" 2>/dev/null)
! cat "/proc/$pid/cmdline" 2>/dev/null | tr '\0' ' ' | grep -q 'agent run' || echo "$pid"
section status
status=$(within 8 "$binary" --home "$home" agent status -o json 2>/dev/null)
printf '%s\n' "$status"
section last_line; (agent_log 20) 2>/dev/null | grep -i '^error\| ERROR \|panicked' | tail -n 1
section disk; within 3 df -Pk "$home"
section host_keys; cut -d ' ' -f 1,2 /etc/ssh/ssh_host_*_key.pub 2>/dev/null
section devices
default=$(awk '$2 == "00000000" { print $1; exit }' /proc/net/route)
for device in $default $(ls /sys/class/net); do
  case $device in
    lo | raptor* | docker* | br-* | veth*) ;;
    *) grep -qsx 'up\|unknown' "/sys/class/net/$device/operstate" \
      && echo "$device $(cat "/sys/class/net/$device/mtu")" ;;
  esac
done
# A `local` member is only a process: what follows is about its computer.
if ! grep -qs '"compute_type": "local"' "$home/agent/agent.json"; then
  section resolv_conf; cat /etc/resolv.conf
  section nsswitch; grep -s '^hosts:' /etc/nsswitch.conf
  section host_name; if grep -qsw -- "$(uname -n)" /etc/hosts; then echo yes; else resolves "$(uname -n)"; fi
  section mesh_name
  case $status in
    *'processes here can use'*) resolves "$(echo "$status" | sed -n 's/^  "name": "\(.*\)",$/\1/p').raptor" ;;
  esac
  section ufw; ! has ufw || within 3 ufw status verbose
  section firewalld; ! has firewall-cmd || within 3 firewall-cmd --list-all 2>/dev/null
  section iptables; ! has iptables || within 3 iptables -S 2>/dev/null | head -n 2000
  section nft; ! has nft || within 3 nft --terse list ruleset 2>/dev/null | head -n 2000
  section docker
  if has docker; then
    said=$(within 8 docker version --format 'version {{.Server.Version}}' 2>&1) && echo "$said" \
      || echo "failed: $(echo "$said" | grep -v '^version\|^Killed' | tail -n 1)"
  fi
  section podman
  if has podman && ! has docker; then
    echo no_client
  elif has podman && within 3 docker --version 2>/dev/null | grep -q '^podman'; then
    # Podman's own client works without the socket, but the agent does not.
    [ -S /run/podman/podman.sock ] || echo no_socket
  fi
  section engine
  case ${said:-} in
    'version '[0-9]*) within 3 docker info \
      --format '{"SecurityOptions": {{json .SecurityOptions}}, "OperatingSystem": {{json .OperatingSystem}} }' 2>/dev/null ;;
  esac
fi
section last_time; date +%s
section end
