set -u
PATH=$PATH:/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin
export PATH LC_ALL=C DEBIAN_FRONTEND=noninteractive RAPTOR_ROOT="$root"
umask 022
say() { printf '@raptor %s\n' "$*"; }
work=$(mktemp -d) || exit 73
export RAPTOR_TOOLS="$work/tools.sh" RAPTOR_STATE="$home/steps"
# Starts a stopped agent again, however this script ends.
revive=
finish() { code=$?; trap '' HUP INT TERM PIPE; eval "$revive"; rm -rf "$work"; exit "$code"; }
trap finish EXIT
# `timeout` puts its command into its own process group, so we must stop it ourselves.
child=
trap '[ -z "$child" ] || kill "$child"; exit 143' HUP INT TERM PIPE
has() { command -v "$1" >/dev/null 2>&1; }
mkdir -p "$home" "$home/steps" "$(dirname "$log")" && : >>"$log" || { say fail 73; exit 1; }
# 710 is the mask of an access list, by which the users of process tasks reach their files.
[ "$(stat -c %a "$home" 2>/dev/null)" = 710 ] || chmod 700 "$home"
chmod 700 "$(dirname "$log")"
exec 8>>"$home/provision.lock"
if has flock && ! flock -n 8; then say busy; exit 1; fi
# Ends the run with the status and the last lines of the current step.
fail() { say fail "$1"; tail -n 20 "$work/out" | while IFS= read -r line; do say "| $line"; done; exit 1; }
# Runs a command and logs its output.
run() {
  "$@" >"$work/out" 2>&1 8>&- </dev/null & child=$!
  wait "$child"; code=$?; child=
  cat "$work/out" >>"$log"; return "$code"
}
must() { run "$@" || fail "$?"; }
limited() { if has timeout; then run timeout -k 5 "$@"; else shift; run "$@"; fi; }
title() { say begin "$1"; printf '== %s %s\n' "$(date -u +%Y-%m-%dT%H:%M:%SZ)" "$1" >>"$log"; }
# Adds a warning for the user.
note() { say value note "$1"; }
# True if a process has locked the packages, as on a new machine that updates itself. Sets $holder to its name.
is_locked() {
  # apt, dpkg, apk, rpm and dnf 5 lock an open file. /proc/locks names it as MAJOR:MINOR:INODE. Only the inode is
  # compared, because Btrfs reports another device there than to stat.
  for file in var/lib/dpkg/lock-frontend var/lib/dpkg/lock var/lib/apt/lists/lock var/cache/apt/archives/lock \
    lib/apk/db/lock var/lib/rpm/.rpm.lock usr/lib/sysimage/rpm/.rpm.lock run/dnf/rpmtransaction.lock; do
    [ -e "$root/$file" ] && [ -r /proc/locks ] && inode=$(stat -c %i "$root/$file") || continue
    while read -r _ _ _ _ pid locked _; do
      case $locked in *:"$inode") is_holder "$pid" || holder='another process'; return 0 ;; esac
    done </proc/locks
  done
  # zypper, dnf 4 and yum write their process id into a file.
  for file in run/zypp.pid run/yum.pid var/lib/dnf/rpmdb_lock.pid var/cache/dnf/metadata_lock.pid \
    var/cache/dnf/download_lock.pid; do
    pid=$(cat "$root/$file" 2>/dev/null) && [ -n "$pid" ] && is_holder "$pid" && return
  done
  # pacman's lock is the file itself.
  holder=pacman; [ -e "$root/var/lib/pacman/db.lck" ]
}
# is_holder PID: true if that process exists. Sets $holder to its name.
is_holder() { holder=$(cat "/proc/$1/comm" 2>/dev/null); }
# unlocked TITLE SECONDS COMMAND...: like `limited`. If the command fails while the packages are locked, this waits
# for the lock and runs the command again, for up to 15 minutes.
unlocked() {
  what=$1; shift; begun=$(date +%s)
  while :; do
    # The holder may finish between the command's failure and the next check.
    was_locked=; ! is_locked || was_locked=yes
    limited "$@" && return; code=$?
    [ -n "$was_locked" ] || is_locked || return "$code"
    while waited=$(($(date +%s) - begun)); [ "$waited" -lt 900 ] || return "$code"; is_locked; do
      say waiting "$what: $holder is installing packages, $waited s"
      sleep 3
    done
  done
}
# module NAME STAMP: skips the steps of an unchanged module if $work/module succeeds.
module() {
  mark=$home/steps/module.$1
  [ "$(cat "$mark" 2>/dev/null)" = "$2" ] || return 0
  title "$1"
  ! limited 60 sh -eu "$work/module" || passed=yes
}
module_done() { passed=; printf %s "$2" >"$home/steps/module.$1" || fail 73; }
# step INDEX TITLE STAMP SECONDS: runs $work/INDEX.check (optional) and $work/INDEX.apply.
step() {
  if [ -n "$passed" ]; then say skip "$1"; return; fi
  title "$2"; mark=$home/steps/$(printf %s "$2" | tr / .); old=$(cat "$mark" 2>/dev/null); good=
  if [ -f "$work/$1.check" ]; then
    if limited "$4" sh -eu "$work/$1.check"; then good=yes; else good=no; fi
  fi
  if [ "$good" != no ] && [ "$old" = "$3" ]; then say skip "$1"; return; fi
  # A new step whose check succeeds is done. A changed step runs again.
  if [ "$good" = yes ] && [ -z "$old" ]; then printf %s "$3" >"$mark"; say skip "$1"; return; fi
  say applying "$1"
  # After an interruption, a successful check does not prove that the step is complete.
  printf begun >"$mark" || fail 73
  unlocked "$2" "$4" sh -eu "$work/$1.apply" || fail "$?"
  if [ -f "$work/$1.check" ]; then limited "$4" sh -eu "$work/$1.check" || fail "$?"; fi
  printf %s "$3" >"$mark" || fail 73
  if [ -e "$RAPTOR_TOOLS.notes" ]; then
    while IFS= read -r line; do note "$line"; done <"$RAPTOR_TOOLS.notes"; rm "$RAPTOR_TOOLS.notes"
  fi
  say "done" "$1"
}
report_unconfirmed() {
  for mark in "$RAPTOR_STATE"/unconfirmed.*; do [ ! -e "$mark" ] || say value unconfirmed "${mark##*.}"; done
}
# holds TITLE SECONDS: fails unless $work/check succeeds.
holds() {
  limited "$2" sh -eu "$work/check" && return
  title "$1"; echo 'its change was reverted before a new SSH connection succeeded' >>"$work/out"; fail 1
}
# write PATH MODE: writes standard input to the file atomically; sets changed if the content differs.
write() {
  mkdir -p "$(dirname "$1")" && cat >"$work/file" || fail 73
  cmp -s "$work/file" "$1" && return
  changed=yes
  cp "$work/file" "$1.new" && chmod "$2" "$1.new" && mv -f "$1.new" "$1" || fail 73
}
link() { mkdir -p "$(dirname "$2")" && ln -sfn "$1" "$2.new" && mv -fT "$2.new" "$2"; }
changed= passed=
