# A tag such as v0.1.0 publishes a release with the binaries for Linux (x86_64, aarch64, armv7) and macOS.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

# These values are compiled into the binaries, which use them to download the same version for other architectures.
# See docs/internals/releases.md.
env:
  RAPTOR_RELEASE_URL: ${{ github.server_url }}/${{ github.repository }}/releases/download/v{version}
  RAPTOR_RELEASE_KEY: ${{ vars.RAPTOR_RELEASE_KEY }}

jobs:
  test:
    uses: ./.github/workflows/test.yml

  all-tests:
    uses: ./.github/workflows/all-tests.yml

  build:
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, target: x86_64-unknown-linux-gnu}
          - {runner: ubuntu-24.04-arm, target: aarch64-unknown-linux-gnu}
          - {runner: ubuntu-24.04, target: armv7-unknown-linux-gnueabihf}
          - {runner: macos-15, target: aarch64-apple-darwin}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    env:
      RAPTOR_GIT: ${{ github.sha }}
    steps:
      - uses: actions/checkout@v6
      - name: Compare the tag with the version in Cargo.toml
        run: test "$GITHUB_REF_NAME" = "v$(cargo pkgid | sed 's/.*[@#]//')"
      - if: startsWith(matrix.target, 'armv7')
        run: |
          sudo apt-get update && sudo apt-get install -y crossbuild-essential-armhf
          rustup target add ${{ matrix.target }}
      - run: packaging/build.sh ${{ matrix.target }}
      - if: runner.os == 'macOS'
        run: packaging/homebrew.sh dist "${GITHUB_REF_NAME#v}" "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY"
      - uses: actions/upload-artifact@v7
        with:
          name: release-${{ matrix.target }}
          path: dist/raptor*
          if-no-files-found: error

  publish:
    needs: [test, all-tests, build]
    runs-on: ubuntu-24.04
    permissions:
      contents: write
    steps:
      - uses: actions/checkout@v6
      - uses: actions/download-artifact@v7
        with:
          pattern: release-*
          path: dist
          merge-multiple: true
      - name: Add the installer and the checksums, and sign them
        run: |
          export RAPTOR_SIGNING_KEY_FILE="$RUNNER_TEMP/signing-key"
          trap 'rm -f "$RAPTOR_SIGNING_KEY_FILE"' EXIT
          (umask 077 && printf '%s\n' "${SIGNING_KEY:?docs/internals/releases.md says how to make one}" >"$RAPTOR_SIGNING_KEY_FILE")
          packaging/index.sh dist "$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME"
        env:
          SIGNING_KEY: ${{ secrets.RAPTOR_SIGNING_KEY }}
      - name: Publish, with the newest section of the changelog
        run: |
          awk '/^## / { sections++ } sections == 1' CHANGELOG.md > notes.md
          gh release create "$GITHUB_REF_NAME" --verify-tag --notes-file notes.md dist/*
        env:
          GH_TOKEN: ${{ github.token }}
