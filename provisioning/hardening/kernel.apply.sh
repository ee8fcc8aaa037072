set -eu
# A privileged container could change its host's kernel, because only the network settings belong to the container.
# Settings that the kernel lacks are skipped. The file is also applied at every boot.
own='^[^#]'
if [ -e /.dockerenv ] || [ -e /run/.containerenv ] || [ -e /run/systemd/container ]; then own='^net\.'; fi
grep "$own" "$RAPTOR_ROOT/etc/sysctl.d/60-raptor-hardening.conf" | while IFS=' =' read -r key value; do
    file=/proc/sys/$(printf %s "$key" | tr . /)
    if [ -z "$RAPTOR_ROOT" ] && [ -w "$file" ]; then
        printf '%s\n' "$value" >"$file" 2>/dev/null || echo "not set: $key"
    fi
done
