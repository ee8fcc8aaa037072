# shellcheck shell=sh disable=SC2154
# Runs as the login user. Authorises $key, unless that is empty, and removes the lines that contain $obsolete,
# which is one pattern per line.
set -eu
umask 077
mkdir -p "$HOME/.ssh"
cd "$HOME/.ssh"

# Several members may log in at once.
if command -v flock >/dev/null; then
    exec 9<.
    flock 9
fi

# Proxmox and dotfile managers make this file a symbolic link.
[ -e authorized_keys ] || : >authorized_keys
file=$(readlink -f authorized_keys)

has_key() { [ -z "$key" ] || grep -qF -- "${key% *}" "$1"; }
if has_key "$file" && { [ -z "$obsolete" ] || ! grep -qF -- "$obsolete" "$file"; }; then
    exit 0
fi

# The file is replaced in one step, because a full disk or a power cut must not lock the owner out.
draft=$file.raptor.$$
trap 'rm -f "$draft"' EXIT
cp -p "$file" "$draft"
grep -avF -- "${obsolete:-$key}" "$file" >"$draft" || [ $? = 1 ]
has_key "$draft" || printf '%s\n' "$key" >>"$draft"
sync "$draft" 2>/dev/null || sync
mv -f "$draft" "$file"
sync "${file%/*}" 2>/dev/null || sync
