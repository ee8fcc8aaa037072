set -eu
manager=$(package_manager)
case $manager in dnf | yum) package=iproute ;; *) package=iproute2 ;; esac
has ip || packages_add "$manager" $package
install_hashicorp nomad "$release" "$url" "$sha256"
nomad version
