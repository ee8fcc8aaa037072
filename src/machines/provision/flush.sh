# shellcheck shell=sh disable=SC2154
# Writes the file systems that raptor and its modules change to disk. A plain `sync` would also wait for
# unrelated disks and unreachable network mounts, so it only serves systems that lack `sync -f`.
flush() {
  # A test root shares its disk with the build.
  [ -z "$root" ] || return 0
  sync -f /proc 2>/dev/null || { sync; return; }
  for directory in /etc /usr /usr/local /opt /var/lib "$home" "$@"; do
    [ ! -d "$directory" ] || sync -f "$directory" || return
  done
}
