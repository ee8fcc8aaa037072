# shellcheck shell=sh disable=SC2154
# Lets the user who has called sudo run $connect without a password.
set -eu
PATH=$PATH:/usr/sbin:/sbin

# An invalid file would lock everybody out of sudo. sudo ignores the draft, because its name contains a dot.
draft=$(mktemp "$rules.XXXXXX")
trap 'rm -f "$draft"' EXIT

# A host can have both sudo and sudo-rs, and only the visudo of the one in use knows which settings that one accepts.
sudo=$(readlink -f "$(command -v sudo)")
visudo=$(PATH=${sudo%/*}:$PATH && command -v "vi${sudo##*/}") || visudo=visudo

# SSH_CONNECTION tells the agent the operator's address, which it never bans. Not every sudo knows each setting.
for setting in 'env_keep += "SSH_CONNECTION"' '!requiretty'; do
    echo "Defaults!$binary $setting" >>"$draft"
    "$visudo" -cf "$draft" >/dev/null 2>&1 || sed -i '$d' "$draft"
done
# Keep the rules of other users.
[ ! -e "$rules" ] || sed "\\|^Defaults!$binary |d" "$rules" >>"$draft"
# In sudoers, `#1000` is a user id and not a comment.
echo "#$SUDO_UID ALL=(root) NOPASSWD: $connect, $binary --version" >>"$draft"

chmod 440 "$draft"
"$visudo" -cf "$draft" >&2
: >"$marker"
sync "$draft" 2>/dev/null || sync
mv -f "$draft" "$rules"
