#!/bin/sh
# Writes DIRECTORY/raptor.rb, the Homebrew formula for the macOS archive in DIRECTORY.
#
#   packaging/homebrew.sh DIRECTORY VERSION REPOSITORY-URL
set -eu

directory=$1 version=$2 repository=$3
archive=raptor-aarch64-macos.tar.gz
# These values are inserted into the formula without escaping.
case $version$repository in
    *[!A-Za-z0-9:/._~%+-]*) echo "homebrew.sh: $version or $repository has characters that are not allowed" >&2; exit 1 ;;
esac
sum=$(shasum -a 256 <"$directory/$archive")
cat >"$directory/raptor.rb" <<END
class Raptor < Formula
  desc "Turns machines that you reach over SSH into one self-healing cluster"
  homepage "$repository"
  url "$repository/releases/download/v$version/$archive"
  version "$version"
  sha256 "${sum%% *}"
  license any_of: ["MIT", "Apache-2.0"]

  depends_on arch: :arm64
  depends_on :macos

  def install
    bin.install "raptor"
    man1.install Dir["man/*.1"]
    bash_completion.install "completions/raptor.bash" => "raptor"
    zsh_completion.install "completions/_raptor"
    fish_completion.install "completions/raptor.fish"
  end

  test do
    assert_match version.to_s, shell_output("#{bin}/raptor version")
  end
end
END
echo "$directory/raptor.rb"
