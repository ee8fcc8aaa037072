# Runs the third tier of tests every night and before each release. See docs/internals/testing.md.
name: all tests

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:
  workflow_call:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - uses: ./.github/actions/hashicorp-packages
      - run: sudo apt-get update && sudo apt-get install -y 'nomad=1.11.*'
      # Some tests need root for network namespaces and file ownership.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ./runtests.sh --all
      - name: Keep the time of each test
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: junit-all
          path: target/nextest/default/junit.xml

  new-seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    env:
      RUSTUP_TOOLCHAIN: "1.100"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Simulate 5,000 seeds that no earlier run has used
        run: |
          first=$((GITHUB_RUN_NUMBER * 5000))
          SEEDS=$first..$((first + 5000)) cargo test --locked --profile simulation --test sim random
