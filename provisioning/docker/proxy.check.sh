set -eu
# shellcheck source=provisioning/docker/proxy.common.sh
. "$RAPTOR_MODULE/proxy.common.sh"
! lacks_proxy || ! may_restart
