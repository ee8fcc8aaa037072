# shellcheck shell=sh disable=SC2154
# Links $home/snapshots to Docker's disk if that is more than twice as large as the home's.
# The agent cannot do this itself, because its sandbox only lets it write where the link points at its start.
disk_size() { df -Pk "$1" 2>/dev/null | { read -r _; read -r _ size _; echo "${size:-0}"; }; }

place_snapshots() {
  [ ! -e "$home/snapshots" ] || return 0
  engine_data=$(timeout 10 docker info --format '{{.DockerRootDir}}' 2>/dev/null </dev/null 8>&-) || return 0
  case $engine_data in
    # The sandbox hides these directories.
    /home/* | /root/* | /run/* | /tmp/* | /var/tmp/*) return 0 ;;
    /*) engine_data=$root$engine_data ;;
    *) return 0 ;;
  esac
  [ "$(disk_size "$engine_data")" -gt "$((2 * $(disk_size "$home")))" ] || return 0

  stores=$engine_data/raptor-snapshots
  [ -d "$stores" ] || mkdir -m 700 "$stores" || return 0
  [ -L "$home/snapshots" ] || ln -s "$stores" "$home/snapshots" || return 0
  # shellcheck disable=SC2034
  changed=yes
}
place_snapshots
