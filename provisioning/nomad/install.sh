set -eu
manager=$(package_manager)
case $manager in dnf | yum) package=iproute ;; *) package=iproute2 ;; esac
has ip || packages_add "$manager" $package
# Changing the variables replaces the binary that an earlier run downloaded.
source=/usr/local/lib/raptor-nomad/source
is_needed() { ! has nomad || { [ -e $source ] && [ "$(cat $source)" != "$url" ]; }; }
if [ -z "$url" ]; then
    case $(uname -m) in
        x86_64) architecture=amd64 ;;
        aarch64) architecture=arm64 ;;
        *) architecture=$(uname -m) ;;
    esac
    folder=https://releases.hashicorp.com/nomad/$release
    file=nomad_${release}_linux_$architecture.zip
    url=$folder/$file
    if [ -z "$sha256" ] && is_needed; then
        sha256=$(curl --fail --silent --show-error --location "$folder/nomad_${release}_SHA256SUMS" |
            awk -v file="$file" '$2 == file { print $1 }')
        [ -n "$sha256" ] || { echo "$folder lists no $file: set the variables url and sha256" >&2; exit 1; }
    fi
fi
if is_needed; then
    download_program nomad "$url" "$sha256"
    mkdir -p "${source%/*}"
    echo "$url" >$source
fi
nomad version
