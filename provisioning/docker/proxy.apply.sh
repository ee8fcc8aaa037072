set -eu
# shellcheck source=provisioning/docker/proxy.common.sh
. "$RAPTOR_MODULE/proxy.common.sh"
system=$(init_system)
is_managed=$RAPTOR_STATE/docker.proxy

# An engine that already ran the user's own containers may depend on its direct connections.
if [ ! -e "$is_managed" ] && containers | grep -qx task=; then
    if lacks_proxy; then
        tell "your Docker engine does not use the proxy in /etc/environment; to change that, set \"proxies\" in /etc/docker/daemon.json"
    fi
    exit 0
fi

case $system in
    systemd)
        file_put proxy.conf /etc/systemd/system/docker.service.d/raptor-proxy.conf 644 ""
        systemctl daemon-reload
        ;;
    openrc)
        # shellcheck disable=SC2016 # OpenRC expands this line whenever it starts the engine.
        line='set -a; eval "$(/usr/local/lib/raptor-docker-proxy --unless-set)"; set +a'
        grep -qsxF "$line" /etc/conf.d/docker || printf '\n%s\n' "$line" >>/etc/conf.d/docker
        ;;
    # The script that runs the engine reads the proxy.
    *) file_put run /usr/local/lib/raptor-docker 755 "" ;;
esac
: >"$is_managed"

lacks_proxy || exit 0
if ! may_restart; then
    tell "the Docker engine does not use the proxy in /etc/environment yet; restart the engine"
    exit 0
fi

case $system in
    systemd) systemctl restart docker.service ;;
    openrc) rc-service -q docker restart ;;
    *)
        # The engine is restarted whenever it exits.
        engine=$(cat /run/docker.pid)
        kill "$engine"
        while kill -0 "$engine" 2>/dev/null; do sleep 1; done
        ;;
esac
