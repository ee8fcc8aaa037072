# shellcheck shell=bash
# Provides what the selected tests need. This file is a part of runtests.sh, which sources it.
#
# `prepare_requirements` removes the tests that cannot run from SELECTED, and describes them in LEFT_OUT.

PATH=$PATH:/usr/sbin:/sbin

DOCKER_TESTS="e2e::hosts:: e2e::browser::docker:: compute::docker::tests:: compute::docker::wording_tests::
    docker::diagnosis::"
# These tests enter the network namespaces of their containers, for example to add firewall rules.
NSENTER_TESTS="e2e::hosts::slave_failures::host_that_has_not
    e2e::hosts::address_change:: e2e::hosts::dns:: e2e::hosts::failover:: e2e::hosts::orchestrators::
    e2e::hosts::relay:: e2e::hosts::systemd:: e2e::hosts::traffic::"
# `--all` runs these tests a second time, on the hosts with the newest programs.
TESTS_ON_BOTH_KINDS="e2e::hosts::walkthroughs::tutorial e2e::hosts::images:: e2e::hosts::modules:: e2e::hosts::bans::
    e2e::hosts::slave:: e2e::hosts::slave_failures:: e2e::hosts::logins:: e2e::hosts::host_keys::"

# For each requirement, the prefixes of the names of the ignored tests that need it.
declare -A NEEDED_BY=(
    [root]="tests::sizes::watched
        cli::file_ownership:: e2e::hosts::compose:: e2e::hosts::service_keys::
        e2e::hosts::services::nested_mounts:: e2e::hosts::services::project_directory::
        e2e::hosts::services::volume_keeps e2e::namespaces:: $NSENTER_TESTS"
    [namespaces]="e2e::namespaces::"
    [ipv6]="socket::tests:: net::tcp_forward::tests::"
    [cargo-deny]="dependencies::"

    [docker]=$DOCKER_TESTS
    [host-image]=$DOCKER_TESTS
    [forky-image]="e2e::hosts::forky::"
    [hypervisor-image]="e2e::hosts::hypervisors::"
    [consul]="e2e::hosts::consul:: e2e::hosts::vagrant::documented_session"
    [docker29]="docker::diagnosis:: compute::docker::wording_tests::"
    [mdbook]="docs::book"
    [moto]="e2e::moto::"
    [nomad]="e2e::hosts::orchestrators::nomad"
    [ntfy]="e2e::notify::ntfy"
    [seaweedfs]="e2e::backups::servers::seaweedfs e2e::hosts::failover::two_sites::
        e2e::hosts::host_directories::one_command"
    [nginx-modules]="e2e::backups::servers::nginx e2e::namespaces::web_servers::nginx"
    [axe]="e2e::browser::accessibility::"
    [crates]="dependencies::"
    [advisories]="dependencies::no_dependency_has_a_security_advisory"

    [age]="e2e::secrets::age_itself"
    [bwrap]="e2e::services::runtime_plugins::"
    [caddy]="e2e::namespaces::web_servers::caddy"
    [chromedriver]="e2e::browser::"
    [chromium]="e2e::browser::"
    [cloud-init]="compute::cloud::user_data::"
    [curl]="e2e::port_forwarding::proxy e2e::install:: e2e::services::routes:: e2e::diagnostics::metrics
        e2e::notify::ntfy e2e::hosts::monitoring::prometheus e2e::hosts::walkthroughs:: e2e::ci::example
        e2e::namespaces::web_servers::"
    [dpkg]="e2e::install::debian_package"
    [free]="e2e::hosts::monitoring::top"
    [git]="e2e::modules::"
    [ip]="e2e::namespaces:: e2e::hosts::"
    [jq]="e2e::hosts::driver_plugin::"
    [miniupnpd]="e2e::namespaces::port_mapping::"
    [nft]="e2e::namespaces:: $NSENTER_TESTS"
    [nginx]="e2e::namespaces::caches:: e2e::backups::servers::nginx e2e::namespaces::web_servers::nginx"
    [npm]="e2e::browser::accessibility::"
    [pebble]="e2e::namespaces::certificates::"
    [perl]="e2e:: tests::sizes::watched"
    [ping]="e2e::namespaces::external:: e2e::namespaces::interface::"
    [pkill]="ssh::tests::connecting::"
    [promtool]="e2e::hosts::monitoring::prometheus"
    [python3]="e2e::ci::example"
    [restic]="e2e::copies::snapshots_of e2e::copies::idle e2e::copies::offsite:: e2e::hosts::copies::databases"
    [script]="e2e::terminal:: e2e::chat:: e2e::pending_edits:: e2e::trust:: e2e::hosts::"
    [ssh]="ssh:: release:: executor:: e2e::loopback:: e2e::install:: e2e::moto:: e2e::secrets::
        e2e::removal::cloud backup::sftp:: $DOCKER_TESTS"
    [sshd]="ssh::tests::commands:: ssh::tests::connecting:: ssh::tests::logins:: ssh::tests::uploads::
        e2e::loopback::"
    [tcpdump]="e2e::namespaces::no_plaintext::"
    [tinyproxy]="e2e::backups::servers::nginx"
    [vagrant]="e2e::hosts::vagrant:: compute::vagrant::boxes::tests::real_vagrant"
    [wget]="e2e::install::"
    [yggdrasil]="e2e::namespaces::external::"
)

# The requirements that are commands, with their Debian packages.
declare -A PACKAGE_OF=(
    [age]=age [chromedriver]=chromium-driver [chromium]=chromium [cloud-init]=cloud-init [curl]=curl
    [dpkg]=dpkg [git]=git [ip]=iproute2 [jq]=jq [miniupnpd]=miniupnpd-nftables [nft]=nftables
    [nginx]=nginx-light [npm]=npm [pebble]=pebble [perl]=perl-base [ping]=iputils-ping [pkill]=procps
    [restic]=restic [script]=bsdutils [ssh]=openssh-client [sshd]=openssh-server [tcpdump]=tcpdump
    [bwrap]=bubblewrap [vagrant]=vagrant [wget]=wget [yggdrasil]=yggdrasil
    [free]=procps [promtool]=prometheus [python3]=python3 [caddy]=caddy [tinyproxy]=tinyproxy-bin
)

# The requirements that `set_up` provides, in the order in which they depend on each other.
FIXTURES=(docker host-image forky-image hypervisor-image consul docker29 mdbook moto nomad ntfy seaweedfs
    nginx-modules axe crates advisories)
declare -A SETUP_OF=(
    [docker]="start a Docker engine until the tests finish (installs docker.io if it is missing)"
    [host-image]="build a Docker image for the test hosts (installs mmdebstrap if it is missing)"
    [forky-image]="build a Docker image with Debian forky (installs mmdebstrap and Debian's keys if they are missing)"
    [hypervisor-image]="build a 1.1 GB Docker image with libvirt and LXC (installs mmdebstrap if it is missing)"
    [consul]="install Consul in /var/lib/raptor-tests with micromamba"
    [docker29]="install the Docker 29 client in /var/lib/raptor-tests with micromamba"
    [mdbook]="install mdBook in /var/lib/raptor-tests with micromamba"
    [moto]="install moto in /var/lib/raptor-tests with pip (installs python3-venv if it is missing)"
    [nomad]="install Nomad in /var/lib/raptor-tests with micromamba"
    [ntfy]="install ntfy in /var/lib/raptor-tests with micromamba"
    [seaweedfs]="install SeaweedFS in /var/lib/raptor-tests with micromamba"
    [nginx-modules]="install nginx's WebDAV and stream modules with apt-get"
    [axe]="download axe-core to ~/.cache/raptor-tests with npm"
    [crates]="download the crates for other platforms, which cargo-deny checks too"
    [advisories]="download the RustSec advisory database with cargo-deny"
)

LEFT_OUT=
STARTED_DOCKER=no

is_root() { [ "$(id -u)" = 0 ]; }

has_terminal() { [ -t 0 ] || [ -t 1 ] || [ -t 2 ]; }

# Runs a command as root. Fails if sudo would ask for a password.
as_root() {
    if is_root; then
        "$@"
    else
        have sudo && sudo -n env ${DOCKER_HOST:+DOCKER_HOST="$DOCKER_HOST"} "$@"
    fi
}

# tests_needing REQUIREMENT: prints the selected tests that need it. Only ignored tests have requirements.
tests_needing() {
    # shellcheck disable=SC2086 # The value is a list of words.
    with_prefix ${NEEDED_BY[$1]} <<<"$SELECTED" | among "$IGNORED_TESTS"
}

is_needed() { [ -n "$(tests_needing "$1")" ]; }

# leave_out REQUIREMENT REASON: deselects the tests that need the requirement.
leave_out() {
    local tests
    tests=$(tests_needing "$1")
    [ -n "$tests" ] || return 0

    SELECTED=$(without "$tests" <<<"$SELECTED")
    LEFT_OUT+="left out, because $2:"$'\n'
    LEFT_OUT+=$(sed 's/::[^:]*$//' <<<"$tests" | uniq -c | awk '{ print "    " $2 " (" $1 ")" }')$'\n'
}

# export_output VARIABLE COMMAND...: exports the output of the command, unless the variable is already set.
export_output() {
    local output
    [ -z "${!1:-}" ] || return 0
    output=$("${@:2}") && export "$1=$output"
}

# find_fixture FIXTURE: tells the tests where the fixture is, or fails if it is missing. Installs nothing.
find_fixture() {
    local directory
    case $1 in
    docker) tests/support/docker.sh status ;;
    host-image) export_output RAPTOR_TEST_IMAGE tests/support/base-image.sh --find ;;
    forky-image) export_output RAPTOR_TEST_FORKY_IMAGE tests/support/base-image.sh --find forky ;;
    hypervisor-image) export_output RAPTOR_TEST_HYPERVISORS tests/support/hypervisors-image.sh --find ;;
    consul) export_output RAPTOR_TEST_CONSUL tests/support/conda-tool.sh --find consul ;;
    docker29) export_output RAPTOR_TEST_DOCKER29 tests/support/conda-tool.sh --find docker29 ;;
    mdbook) export_output RAPTOR_TEST_MDBOOK tests/support/conda-tool.sh --find mdbook ;;
    moto) directory=$(tests/support/moto.sh --find) && PATH=$PATH:$directory ;;
    nomad) export_output RAPTOR_TEST_NOMAD tests/support/conda-tool.sh --find nomad ;;
    ntfy) export_output RAPTOR_TEST_NTFY tests/support/conda-tool.sh --find ntfy ;;
    seaweedfs) export_output RAPTOR_TEST_SEAWEEDFS tests/support/conda-tool.sh --find seaweedfs ;;
    nginx-modules) ls /usr/lib/nginx/modules/ngx_{http_dav_ext,stream}_module.so >/dev/null ;;
    axe) export_output RAPTOR_TEST_AXE tests/support/axe.sh --find ;;
    crates) cargo fetch --locked --offline ;;
    advisories) [ "${FETCHED_ADVISORIES:-no}" = yes ] ;;
    esac 2>/dev/null
}

set_up() {
    case $1 in
    docker)
        STARTED_DOCKER=yes
        tests/support/docker.sh start
        ;;
    host-image) as_root tests/support/base-image.sh ;;
    forky-image) as_root tests/support/base-image.sh forky ;;
    hypervisor-image) as_root tests/support/hypervisors-image.sh ;;
    moto)
        python3 -c 'import ensurepip' 2>/dev/null || apt_install python3-venv
        as_root tests/support/moto.sh
        ;;
    consul | docker29 | mdbook | nomad | ntfy | seaweedfs) as_root tests/support/conda-tool.sh "$1" ;;
    nginx-modules) apt_install libnginx-mod-http-dav-ext libnginx-mod-stream ;;
    axe) tests/support/axe.sh ;;
    crates) cargo fetch --locked ;;
    advisories) timeout 120 cargo deny fetch db && FETCHED_ADVISORIES=yes ;;
    esac >/dev/null
}

apt_install() { as_root tests/support/packages.sh "$@"; }

# Deselects the tests that no installation can help, so that nothing is installed for them.
leave_out_impossible_tests() {
    if ! is_root; then
        if is_needed docker && ! find_fixture docker; then
            leave_out docker "this user cannot reach a Docker engine"
        fi
        leave_out root "they need root"
    fi
    if ! unshare --net true 2>/dev/null || [ ! -e /dev/net/tun ]; then
        leave_out namespaces "network namespaces or /dev/net/tun are unavailable"
    fi
    if ! grep -qs ' lo$' /proc/net/if_inet6; then
        leave_out ipv6 "the loopback interface has no IPv6 address"
    fi
    if ! cargo deny --version >/dev/null 2>&1; then
        leave_out cargo-deny "cargo-deny is missing (cargo install cargo-deny)"
    fi
}

may_install() {
    local answer
    [ "$INSTALL" != no ] || return 1

    if [ "$INSTALL" = ask ] && has_terminal && { is_root || have sudo; }; then
        printf 'Do this as root? Otherwise, the affected tests are left out. [y/N] ' >/dev/tty
        read -r answer </dev/tty && [[ $answer = [yY]* ]] || return 1
        is_root || sudo -n true 2>/dev/null || sudo -v || return 1
    fi
    as_root true 2>/dev/null
}

# Prints what the selected tests lack, and installs it if that is allowed.
install_missing() {
    local name packages=() fixtures=()
    for name in "${!PACKAGE_OF[@]}"; do
        if have apt-get && ! have "$name" && is_needed "$name"; then
            packages+=("${PACKAGE_OF[$name]}")
        fi
    done
    for name in "${FIXTURES[@]}"; do
        if is_needed "$name" && ! find_fixture "$name"; then
            fixtures+=("$name")
        fi
    done
    [ -n "${packages[*]}${fixtures[*]}" ] || return 0

    say "To run all selected tests, this script has to:"
    [ ${#packages[@]} = 0 ] || say "  - install these packages with apt-get: ${packages[*]}"
    for name in "${fixtures[@]}"; do
        say "  - ${SETUP_OF[$name]}"
    done
    if ! may_install; then
        say "Nothing is installed, because that needs root and your consent."
        return
    fi

    [ ${#packages[@]} = 0 ] || apt_install "${packages[@]}" || say "Some packages could not be installed."
    for name in "${fixtures[@]}"; do
        if is_needed "$name" && ! set_up "$name"; then
            leave_out "$name" "setting up $name failed (see the messages before the tests)"
        fi
    done
}

prepare_requirements() {
    local name
    if [ "$ONLY_FORKY" = yes ]; then
        NEEDED_BY[forky-image]=$DOCKER_TESTS
    elif [ "$TIER" = all ]; then
        NEEDED_BY[forky-image]+=" $TESTS_ON_BOTH_KINDS"
    fi
    leave_out_impossible_tests
    install_missing

    for name in "${FIXTURES[@]}"; do
        if is_needed "$name" && ! find_fixture "$name"; then
            leave_out "$name" "$name is not set up"
        fi
    done
    for name in "${!PACKAGE_OF[@]}"; do
        have "$name" || leave_out "$name" "$name is missing (package ${PACKAGE_OF[$name]})"
    done
}

# Removes the containers and networks of tests that were killed, and stops the engine if this run started it.
clean_up_docker() {
    local filter=label=raptor.test.run=$RAPTOR_TEST_RUN
    if is_needed docker && have docker; then
        docker ps -aq --filter "$filter" | xargs -r docker rm -fv >/dev/null || true
        docker network ls -q --filter "$filter" | xargs -r docker network rm >/dev/null || true
    fi
    if [ "$STARTED_DOCKER" = yes ]; then
        tests/support/docker.sh stop >/dev/null 2>&1 || true
    fi
}
