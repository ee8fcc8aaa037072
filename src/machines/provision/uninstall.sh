# shellcheck shell=sh disable=SC2154,SC2086
# The functions of the uninstall script. Its report goes to descriptor 3.
kept() { printf '@raptor kept %s\n' "$1" >&3; }
exists() { [ -e "$1" ] || [ -L "$1" ]; }
engine() { timeout 20 docker "$@" 3>&-; }

# remove_containers FILTER
remove_containers() {
  containers=$(engine ps --all --quiet --filter "$1") || return 1
  [ -n "$containers" ] || return 0
  # Podman's `rm --force` would wait for the whole grace period again.
  timeout 60 docker stop $containers || engine kill $containers
  timeout 60 docker rm --force --volumes $containers
}

# clean_engine FILTER: removes raptor's containers, networks and shadows, and reports the volumes.
clean_engine() {
  # A test root has no engine of its own.
  [ -z "$root" ] && command -v docker || return 0
  if ! remove_containers "$1"; then
    # An empty lease has expired, so its fence kills the containers that Docker did not stop.
    for lease in "$home"/services/memory/lease.*; do [ ! -f "$lease" ] || true >"$lease"; done
    kept "any containers, networks and volumes in Docker, because the engine failed or is not running"
    return 0
  fi

  # A stopped container of another member on this engine still needs its network.
  for network in $(engine network ls --filter label=raptor.app --format '{{.Name}}'); do
    users=$(engine ps --all --quiet --filter "network=$network") &&
      [ -z "$users" ] && engine network rm "$network" && continue
    kept "the Docker network $network"
  done

  # Volumes that were taken over from Compose have no label of raptor, so only anonymous ones are left out.
  engine volume ls --format '{{.Name}} {{.Mountpoint}}' | while read -r volume directory; do
    case $directory in /*/_data) rm -rf "${directory%/_data}"/raptor-shadow-* ;; esac
    printf '%s\n' "$volume" | grep -Eqx '[0-9a-f]{64}' || kept "the Docker volume $volume"
  done
}

# Without systemd, the secrets of tasks are not below /run/raptor.
remove_secrets() {
  secrets=$(readlink "$home/services/memory")
  case ${secrets##*/} in raptor-secrets-*) rm -rf "$secrets" ;; esac
}

# These directories contain bind mounts of data, so they must never be deleted recursively.
remove_pinned_mounts() {
  for pins in /run/raptor-mounts/"$(printf %s "$home" | sha256sum | cut -c1-16)".*; do
    mount --make-rprivate "$pins" && umount -l "$pins"
    rmdir "$pins"
  done
  rmdir /run/raptor-mounts
}

remove_empty_directories() {
  stores=$(readlink "$home/snapshots")
  case $stores in */raptor-snapshots) rmdir "$stores" && rm "$home/snapshots" ;; esac
  rmdir "$home"/* "$home"
  # The control sockets of the agent's SSH logins were here.
  rmdir "$root/run/raptor-0"
}

# Reports whatever is still in the home, so that nothing stays unnoticed.
report_home() {
  for entry in "$home"/* "$home"/.[!.]*; do
    case ${entry##*/} in
      snapshots | volumes | recovery)
        directory=$entry
        [ ! -L "$entry" ] || directory=$(readlink -f "$entry")
        [ -d "$directory" ] || { kept "$entry"; continue; }
        for item in "$directory"/* "$directory"/.[!.]*; do ! exists "$item" || kept "$item"; done
        ;;
      *) ! exists "$entry" || kept "$entry" ;;
    esac
  done
}
