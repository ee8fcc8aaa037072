# Functions for the scripts of modules: . "$RAPTOR_TOOLS"
has() { command -v "$1" >/dev/null 2>&1; }
# tell TEXT: the user reads it when the command ends.
tell() { printf '%s\n' "$1" >>"$RAPTOR_TOOLS.notes"; }
# packages_there MANAGER PACKAGE...: true if all are installed. A name may be an alias that another package provides.
packages_there() {
  manager=$1; shift
  for package in "$@"; do
    case $manager in
      apt-get)
        [ "$(dpkg-query -W -f '${db:Status-Status}' "$package" 2>/dev/null)" = installed ] ||
          is_deb_alias_there "$package" ;;
      apk) apk info -e "$package" >/dev/null 2>&1 ;;
      pacman) pacman -Q "$package" >/dev/null 2>&1 ;;
      *) rpm -q "$package" >/dev/null 2>&1 || rpm -q --whatprovides "$package" >/dev/null 2>&1 ;;
    esac || return 1
  done
}
# is_deb_alias_there NAME: true if an installed package provides NAME, and no package has that name itself.
is_deb_alias_there() {
  dpkg-query -W -f '${db:Status-Status} ${Provides}\n' | sed -n 's/^installed //p' | tr ', ' '\n\n' |
    grep -qxF "$1" && [ -z "$(apt-cache show "$1" 2>/dev/null)" ]
}
# packages_add MANAGER PACKAGE...: installs them.
packages_add() {
  manager=$1; shift
  case $manager in
    apt-get)
      apt-get -qq install -y --no-install-recommends "$@" 2>/dev/null && return
      # The list of packages may be outdated. The update fails if any source is gone, even one that is not needed.
      apt-get -qq update || true
      apt-get -qq install -y --no-install-recommends "$@" ;;
    apk) apk add --quiet "$@" || { apk update --quiet && apk add --quiet "$@"; } ;;
    pacman) pacman -S --noconfirm --needed "$@" || pacman -Syu --noconfirm --needed "$@" ;;
    zypper) zypper --non-interactive --quiet install --no-recommends "$@" ;;
    *) "$manager" -y -q install "$@" ;;
  esac
}
# Prints the first package manager that is installed.
package_manager() {
  for manager in apt-get dnf yum zypper apk pacman; do
    if has "$manager"; then echo "$manager"; return; fi
  done
  return 1
}
# download_program NAME URL SHA256: installs the file, or NAME from a .zip, in /usr/local/bin.
download_program() (
  [ -n "$3" ] || { echo "the variable url also needs sha256" >&2; exit 1; }
  directory=$(mktemp -d)
  trap 'rm -rf "$directory"' EXIT
  curl --fail --silent --show-error --location --retry 3 --output "$directory/$1" "$2"
  echo "$3  $directory/$1" | sha256sum -c - >/dev/null || { echo "the SHA-256 of $2 is not $3" >&2; exit 1; }
  case $2 in
    *.zip)
      has unzip || packages_add "$(package_manager)" unzip
      mv "$directory/$1" "$directory/$1.zip"
      unzip -q -o "$directory/$1.zip" "$1" -d "$directory" ;;
  esac
  install -m 0755 "$directory/$1" "$RAPTOR_ROOT/usr/local/bin/$1"
)
# install_hashicorp NAME RELEASE URL SHA256: installs the program from URL, or else from HashiCorp's releases. It
# replaces a binary that an earlier run downloaded from another address, but never one that the operator installed.
install_hashicorp() (
  name=$1 url=$3 sha256=$4
  # HashiCorp has renamed its builds for 32-bit ARM, so the list of checksums says which name a release uses.
  case $(uname -m) in
    x86_64) architectures=amd64 ;;
    aarch64) architectures=arm64 ;;
    arm*) architectures='arm armhfv6' ;;
    *) architectures=$(uname -m) ;;
  esac
  release=https://releases.hashicorp.com/$name/$2/${name}_$2

  record=$RAPTOR_ROOT/usr/local/lib/raptor-$name/source
  if has "$name"; then
    [ -e "$record" ] || exit 0
    case $(cat "$record") in "${url:-$release}" | "${url:-$release}"_linux_*) exit 0 ;; esac
  fi

  if [ -z "$url" ]; then
    sums=$(curl --fail --silent --show-error --location --retry 3 "${release}_SHA256SUMS") ||
      { echo "cannot download $name $2: check the variable release, or set url and sha256" >&2; exit 1; }
    for architecture in $architectures; do
      url=${release}_linux_$architecture.zip
      listed=$(printf '%s\n' "$sums" | awk -v file="${url##*/}" '$2 == file { print $1 }')
      [ -z "$listed" ] || break
    done
    [ -n "$listed" ] || { echo "$name $2 has no build for $(uname -m): set the variables url and sha256" >&2; exit 1; }
    sha256=${sha256:-$listed}
  fi
  download_program "$name" "$url" "$sha256"
  mkdir -p "${record%/*}"
  echo "$url" >"$record"
)
# file_there SOURCE PATH MODE OWNER: true if PATH equals the module's SOURCE; OWNER may be empty.
file_there() {
  cmp -s "$RAPTOR_MODULE/$1" "$RAPTOR_ROOT$2" || return 1
  [ "$(stat -c %a "$RAPTOR_ROOT$2")" = "$3" ] || return 1
  [ -z "$4" ] || case $(stat -c %U:%G "$RAPTOR_ROOT$2") in "$4" | "$4":*) ;; *) return 1 ;; esac
}
before() { printf '%s/before%s' "$RAPTOR_STATE" "$(printf %s "$1" | tr / .)"; }
# file_put SOURCE PATH MODE OWNER: installs the file atomically; keeps the old one for file_back.
file_put() {
  place=$RAPTOR_ROOT$2
  kept=$(before "$2")
  mkdir -p "${place%/*}" "$RAPTOR_STATE"
  rm -f "$kept"
  [ ! -e "$place" ] || cp -p "$place" "$kept"
  cp "$RAPTOR_MODULE/$1" "$place.new"
  chmod "$3" "$place.new"
  [ -z "$4" ] || chown "$4" "$place.new"
  mv -f "$place.new" "$place"
}
# file_back PATH: restores the file as it was before file_put.
file_back() {
  kept=$(before "$1")
  if [ -e "$kept" ]; then mv -f "$kept" "$RAPTOR_ROOT$1"; else rm -f "$RAPTOR_ROOT$1"; fi
}
# Prints the init system: systemd, openrc, runit or none.
init_system() {
  if [ -n "$RAPTOR_ROOT" ]; then echo none
  elif [ -d /run/systemd/system ]; then echo systemd
  elif [ -d /run/openrc ] && has rc-service; then echo openrc
  elif [ -d /run/runit ] && has sv; then echo runit
  else echo none; fi
}
runit_services() {
  for directory in /var/service /etc/service /etc/runit/runsvdir/default; do
    if [ -d "$directory" ]; then echo "$directory"; return; fi
  done
  echo /etc/service
}
# keep_running NAME PROGRAM: runs PROGRAM without arguments, restarts it whenever it ends, and starts it at
# every boot. A running program of that name is restarted.
keep_running() {
  case $(init_system) in
    systemd)
      cat >"/etc/systemd/system/$1.service" <<UNIT
[Unit]
Description=$1, kept by raptor
Wants=network-online.target
After=network-online.target
StartLimitIntervalSec=0

[Service]
ExecStart=$2
Restart=always
RestartSec=1
LimitNOFILE=65536

[Install]
WantedBy=multi-user.target
UNIT
      systemctl daemon-reload
      systemctl -q enable "$1.service"
      systemctl restart "$1.service" ;;
    openrc)
      cat >"/etc/init.d/$1" <<UNIT
#!/sbin/openrc-run
supervisor=supervise-daemon
command=$2
respawn_delay=1
respawn_max=0
depend() { after net localmount; }
UNIT
      chmod 755 "/etc/init.d/$1"
      rc-update -q add "$1" default
      rc-service -q "$1" restart ;;
    runit)
      mkdir -p "/etc/sv/$1" "$(runit_services)"
      printf '#!/bin/sh\nexec 2>&1\nexec %s\n' "$2" >"/etc/sv/$1/run"
      chmod 755 "/etc/sv/$1/run"
      ln -sfn "/etc/sv/$1" "$(runit_services)/$1"
      sv restart "$1" >/dev/null 2>&1 || true
      # runsvdir looks for new services every 5 s.
      wait_until_kept "$1" ;;
    *)
      # At boot /usr/local/lib/raptor/boot runs everything in boot.d.
      stop_running "$1"
      boot=$RAPTOR_ROOT/usr/local/lib/raptor/boot.d
      mkdir -p "$boot"
      cat >"$boot/$1" <<BOOT
#!/bin/sh
# Keeps $1 running; does nothing if it runs.
# After a boot, the number may be that of this script or of grep, so the name alone proves nothing.
pid=\$(cat /run/$1.pid 2>/dev/null) && grep -q '[>]/run/$1.pid' "/proc/\$pid/cmdline" 2>/dev/null && exit
# Clear the login id: containers of an engine inherit it, and would then refuse logins.
setsid sh -c '{ echo 4294967295 >/proc/self/loginuid; } 2>/dev/null
  echo \$\$ >/run/$1.pid; while :; do $2; sleep 1; done' \\
  </dev/null >>/var/log/raptor/$1.log 2>&1 8>&- &
BOOT
      chmod 755 "$boot/$1"
      [ -n "$RAPTOR_ROOT" ] || { "$boot/$1"; wait_until_kept "$1"; } ;;
  esac
}
# wait_until_kept NAME: waits up to 10 s until a program that was just started has its process id.
wait_until_kept() {
  tries=0
  until is_kept "$1"; do
    tries=$((tries + 1))
    [ "$tries" -lt 200 ] || { echo "$1 failed to start" >&2; return 1; }
    sleep 0.05 2>/dev/null || sleep 1
  done
}
# is_kept NAME: true if it runs.
is_kept() {
  case $(init_system) in
    systemd) systemctl -q is-active "$1.service" ;;
    openrc) rc-service -q "$1" status >/dev/null 2>&1 ;;
    runit) sv status "$1" 2>/dev/null | grep -q '^run:' ;;
    *) grep -q "[>]/run/$1.pid" "/proc/$(cat "/run/$1.pid" 2>/dev/null)/cmdline" 2>/dev/null ;;
  esac
}
# stop_running NAME: stops it permanently.
stop_running() {
  case $(init_system) in
    systemd)
      systemctl -q disable --now "$1.service" 2>/dev/null || true
      rm -f "/etc/systemd/system/$1.service"
      systemctl daemon-reload ;;
    openrc)
      rc-service -q "$1" stop 2>/dev/null || true
      rc-update -q del "$1" default 2>/dev/null || true
      rm -f "/etc/init.d/$1" ;;
    runit)
      sv stop "$1" >/dev/null 2>&1 || true
      rm -rf "$(runit_services)/${1:?}" "/etc/sv/$1" ;;
    *)
      if [ -z "$RAPTOR_ROOT" ] && is_kept "$1"; then kill -- "-$(cat "/run/$1.pid")"; fi
      rm -f "$RAPTOR_ROOT/usr/local/lib/raptor/boot.d/$1" ;;
  esac
}
