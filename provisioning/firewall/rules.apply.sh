set -eu
file=$RAPTOR_ROOT/etc/nftables.d/raptor.nft
new=$RAPTOR_STATE/firewall.new
old=$RAPTOR_STATE/firewall.old
mark=$RAPTOR_STATE/unconfirmed.firewall
sh "$RAPTOR_MODULE/rules.sh" >"$new"
nft -c -f "$new"
# If an earlier guard is still waiting, the current rules are unconfirmed and must not become the rollback target.
# Look for the guard's process, because a reboot terminates the guard but leaves its marker file.
if ! grep -qFf "$mark" /proc/[0-9]*/cmdline 2>/dev/null; then
    rm -f "$old"
    [ ! -e "$file" ] || cp -p "$file" "$old"
fi
# Guard against rules that lock everybody out. If no new connection removes this marker file in time, the old rules
# are restored. The marker names this run, because the guard of an earlier run may still be waiting.
run=firewall-$$-$(date +%s)
echo "$run" >"$mark"
# Create a new file instead of overwriting it. An earlier guard may be running, and bash reads a script as it runs.
rm -f "$RAPTOR_STATE/firewall.guard"
cat >"$RAPTOR_STATE/firewall.guard" <<GUARD
sleep $rollback_s
grep -qx '$run' '$mark' || exit 0
nft delete table inet raptor
rm -f '$file' '$mark'
if [ -e '$old' ]; then cp -p '$old' '$file'; nft -f '$file'; fi
GUARD
detach=
if command -v setsid >/dev/null 2>&1; then detach=setsid; fi
$detach sh "$RAPTOR_STATE/firewall.guard" "$run" </dev/null >/dev/null 2>&1 &
nft -f "$new"
mkdir -p "${file%/*}"
chmod 600 "$new"
mv -f "$new" "$file"
