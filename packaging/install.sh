#!/bin/sh
# Installs a released raptor. `sh install.sh --help` lists the options.
set -eu

# packaging/index.sh fills these in for the released copy: the base URL of the release's files, the version, and the
# public key that verifies the release's signature.
RELEASE_URL=
RELEASE_VERSION=
RELEASE_KEY=

usage() {
    cat <<'EOF'
Downloads raptor, checks its signature and SHA-256, and copies it to one directory.
Nothing else is changed.

Usage: sh install.sh [OPTIONS]

Options:
  --dir DIR      Install to this directory [default: ~/.local/bin; for root: /usr/local/bin]
  --url URL      Download from this directory of a web server [env: RAPTOR_INSTALL_URL]
  --arch NAME    Only download the program for Linux machines with this processor (x86_64, aarch64
                 or armv7), as raptor-NAME in the current directory or in --dir
  --uninstall    Remove the program
  -h, --help     Print this help
EOF
}

say() { printf '%s\n' "$*"; }
fail() { printf 'error: %s\n' "$*" >&2; exit 1; }
have() { command -v "$1" >/dev/null 2>&1; }

# download NAME: downloads a file of the release to the work directory.
download() {
    if have curl; then
        curl -fsSL -o "$work/$1" "$url/$1" || fail "cannot download $url/$1"
    elif have wget; then
        wget -q -O "$work/$1" "$url/$1" || fail "cannot download $url/$1"
    else
        fail "neither curl nor wget is installed"
    fi
}

# platform SYSTEM ARCHITECTURE: prints the platform's name as it appears in the names of the archives.
platform() {
    case $1-$2 in
        Linux-x86_64 | Linux-amd64) echo x86_64-linux ;;
        Linux-aarch64 | Linux-arm64) echo aarch64-linux ;;
        Linux-armv7 | Linux-armv7l | Linux-armv8l | Linux-armhf) echo armv7-linux ;;
        Darwin-arm64) echo aarch64-macos ;;
        Linux-armv[56]*) fail "raptor needs ARMv7 or later, which $2 (a Raspberry Pi 1 or Zero) is not" ;;
        *) fail "there is no released program for $1 on $2" ;;
    esac
}

# Verifies the signature of SHA256SUMS. Only warns if the public key or a recent ssh-keygen is missing.
verify_list() {
    if [ -z "$RELEASE_KEY" ]; then
        say "warning: the signature is not checked: this copy of install.sh has no public key" >&2
        return
    fi
    case $(ssh-keygen '-?' 2>&1 || true) in
        *'-Y verify'*) ;;
        *)
            say "warning: the signature is not checked: that needs ssh-keygen of OpenSSH 8.1 or later" >&2
            return
            ;;
    esac
    download SHA256SUMS.sig
    say "raptor $RELEASE_KEY" >"$work/signers"
    ssh-keygen -Y verify -n raptor-release -I raptor -f "$work/signers" -s "$work/SHA256SUMS.sig" \
        <"$work/SHA256SUMS" >/dev/null 2>&1 ||
        fail "$url/SHA256SUMS is not signed with the release's key; nothing was installed"
    signed=$(sed -n 's/^# raptor //p' "$work/SHA256SUMS")
    # A user who passes another URL may want another version, so only the default URL must match.
    [ "$signed" = "$RELEASE_VERSION" ] || [ "$url" != "${RELEASE_URL%/}" ] ||
        fail "$url has raptor $signed instead of $RELEASE_VERSION; nothing was installed"
    say "the signature of raptor $signed is correct"
}

sha256() { if have sha256sum; then sha256sum; else shasum -a 256; fi; }

# verify NAME: fails unless the file has the SHA-256 that the release lists.
verify() {
    expected=$(sed -n "s/^\([0-9a-f]\{64\}\)  $1\$/\1/p" "$work/SHA256SUMS")
    [ -n "$expected" ] || fail "$url/SHA256SUMS does not list $1"
    found=$(sha256 <"$work/$1") || fail "cannot compute the SHA-256 of $1"
    found=${found%% *}
    [ "$found" = "$expected" ] ||
        fail "$1 has the wrong SHA-256 ($found instead of $expected); nothing was installed"
}

install_program() {
    [ -n "$url" ] || fail "name the address of the release: --url URL"
    if [ -n "$processor" ]; then
        name=raptor-$(platform Linux "$processor")
    else
        name=raptor-$(platform "$(uname -s)" "$(uname -m)")
    fi
    work=$(mktemp -d)
    trap 'rm -rf "$work" "$binary.new"' EXIT
    trap 'exit 1' HUP INT TERM

    say "downloading $url/$name.tar.gz"
    download SHA256SUMS
    verify_list
    download "$name.tar.gz"
    verify "$name.tar.gz"
    say "its SHA-256 is correct"

    tar -xzf "$work/$name.tar.gz" -C "$work" || fail "cannot unpack $name.tar.gz"
    mkdir -p "$directory"
    # A rename can replace the binary even while it is running.
    cp "$work/$name/raptor" "$binary.new"
    chmod 755 "$binary.new"
    if [ -n "$processor" ]; then
        mv -f "$binary.new" "$binary"
        say "saved $binary; \`raptor artefact add $binary\` gives it to a cluster"
        return
    fi
    version=$("$binary.new" version) || fail "the program does not run on this machine"
    mv -f "$binary.new" "$binary"
    say "installed $version as $binary"
    say "to remove it, run this script with --uninstall"
    case $(command -v raptor || true) in
        "$binary") ;;
        '') say "$directory is not in your PATH. Add this line to ~/.profile: PATH=\"$directory:\$PATH\"" ;;
        *) say "your shell runs another raptor first: $(command -v raptor)" ;;
    esac
}

uninstall_program() {
    if [ ! -e "$binary" ]; then
        say "there is no $binary"
        return
    fi
    rm -f "$binary"
    say "removed $binary"
    say "Clusters and recovery keys are still there. To delete a cluster, install raptor again and run"
    say "\`raptor destroy --all\`, then \`raptor clean\`."
}

main() {
    url=${RAPTOR_INSTALL_URL:-$RELEASE_URL}
    directory='' processor=''
    action=install_program
    while [ $# -gt 0 ]; do
        case $1 in
            --dir | --url | --arch)
                [ -n "${2:-}" ] || fail "$1 needs a value"
                case $1 in --dir) directory=$2 ;; --url) url=$2 ;; *) processor=$2 ;; esac
                shift
                ;;
            --uninstall) action=uninstall_program ;;
            -h | --help) usage; return ;;
            *) fail "unknown option $1; --help lists the options" ;;
        esac
        shift
    done
    url=${url%/}
    if [ -n "$processor" ]; then
        directory=${directory:-.}
    elif [ -z "$directory" ] && [ "$(id -u)" = 0 ]; then
        directory=/usr/local/bin
    elif [ -z "$directory" ]; then
        directory=${HOME:?is not set: use --dir DIR}/.local/bin
    fi
    binary=$directory/raptor${processor:+-$processor}
    # On a member, this path is a symbolic link to the agent's binary.
    [ ! -L "$binary" ] || fail "$binary is a link, which this script does not change." \
        "On a member, \`raptor slave\` upgrades raptor and \`raptor destroy\` removes it"
    "$action"
}

# Nothing runs before this last line, so a partially downloaded script does nothing.
main "$@"
