set -eu
# Earlier versions of this module added Debian 11 as a source of packages. Once the mirrors have dropped that release,
# the source makes every `apt-get update` fail.
rm -f "$RAPTOR_ROOT/etc/apt/sources.list.d/raptor-consul.sources" "$RAPTOR_ROOT/etc/apt/preferences.d/raptor-consul"

install_hashicorp consul "$release" "$url" "$sha256"
if ! id consul >/dev/null 2>&1; then
    useradd --system --no-create-home --shell /usr/sbin/nologin consul 2>/dev/null ||
        adduser -S -D -H consul
fi
consul version
