set -eu
# The distribution's package conflicts with other builds of Docker, such as Docker CE. Installing it would
# remove the existing engine.
if has dockerd; then
    exit 0
fi

# RHEL and its relatives have no Docker package, and their package `docker` installs Podman.
add_docker_ce() {
    repository=$RAPTOR_ROOT/etc/yum.repos.d/docker-ce.repo
    if [ -e "$repository" ]; then
        packages_add "$manager" docker-ce docker-ce-cli
        return
    fi

    if [ "$ID" = centos ]; then family=centos; else family=rhel; fi
    curl --fail --silent --show-error --location --retry 3 --output "$repository.new" \
        "https://download.docker.com/linux/$family/docker-ce.repo"
    mv "$repository.new" "$repository"
    # A repository that does not work would make every later installation fail.
    packages_add "$manager" docker-ce docker-ce-cli || { rm "$repository"; return 1; }
    tell "Docker was installed from Docker's own repository, which is now in /etc/yum.repos.d/docker-ce.repo"
}

manager=$(package_manager)
case $manager in
    apt-get) packages_add "$manager" docker.io ;;
    dnf)
        ID= ID_LIKE=
        . "$RAPTOR_ROOT/etc/os-release"
        case " $ID $ID_LIKE " in
            " amzn "*) packages_add "$manager" docker ;;
            *" rhel "* | *" centos "* | " ol "*) add_docker_ce ;;
            *) packages_add "$manager" moby-engine docker-cli ;;
        esac
        ;;
    *) packages_add "$manager" docker ;;
esac
