set -eu
# The distribution's package conflicts with other builds of Docker, such as Docker CE. Installing it would
# remove the existing engine.
if has dockerd; then
    exit 0
fi

manager=$(package_manager)
case $manager in
    apt-get) packages_add "$manager" docker.io ;;
    dnf) packages_add "$manager" moby-engine docker-cli ;;
    *) packages_add "$manager" docker ;;
esac
