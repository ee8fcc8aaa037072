name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  # Proves that `cargo test` needs only Rust and a C compiler, and neither root nor a network.
  minimal:
    strategy:
      fail-fast: false
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 40
    steps:
      - uses: actions/checkout@v6
      - run: |
          options=(--rm --init --user "$(id -u)" --volume "$PWD:$PWD" --workdir "$PWD" --env "CARGO_HOME=$PWD/target/cargo")
          docker run "${options[@]}" rust:1.100-slim cargo fetch --locked
          docker run "${options[@]}" --network none rust:1.100-slim cargo test --frozen

  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      # The lints are kept under this version. See LINT_RUST in .ci/lint.
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest
      - uses: ./.github/actions/hashicorp-packages
      # Some tests need root for network namespaces and file ownership.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run
      - name: Keep the time of each test
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: junit
          path: target/nextest/default/junit.xml

  cross-arm:
    strategy:
      fail-fast: false
      matrix:
        target: [aarch64-unknown-linux-gnu, armv7-unknown-linux-gnueabihf]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v6
      - uses: taiki-e/install-action@v2
        with:
          tool: just
      - run: sudo apt-get update && sudo apt-get install -y crossbuild-essential-arm64 crossbuild-essential-armhf qemu-user
      - run: rustup target add ${{ matrix.target }}
      - run: just cross-linux ${{ matrix.target }}

  cross-macos:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy --target aarch64-apple-darwin
      - uses: taiki-e/install-action@v2
        with:
          tool: just
      - uses: mlugg/setup-zig@v2
        with:
          version: 0.15.2
      - run: just cross-macos

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v6
      - name: Test the crates that decide
        run: cargo test --locked -p raptor-model -p raptor-planner -p raptor-compose
      - name: Test what a Mac does in its own way
        run: cargo test --locked -p raptor-sys -p raptor-machines -- os::portable files::tests ssh::keys published_ssh
      - run: cargo build --locked
      - run: tests/support/macos-smoke.sh target/aarch64-apple-darwin/debug/raptor
