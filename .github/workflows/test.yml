name: test

on:
  push:
    branches: [main]
  pull_request:
  workflow_call:

permissions:
  contents: read

jobs:
  test:
    strategy:
      fail-fast: false
      matrix:
        include:
          - runner: ubuntu-24.04
            arguments: ""
          # The slow end-to-end tests run on one architecture only.
          - runner: ubuntu-24.04-arm
            arguments: "-1"
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 120
    env:
      # The version whose lints count: see LINT_RUST in .ci/lint.
      RUSTUP_TOOLCHAIN: "1.95"
    steps:
      - uses: actions/checkout@v6
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest,cargo-deny
      - run: .ci/run ${{ matrix.arguments }}
      - name: Keep the time of each test
        if: always()
        uses: actions/upload-artifact@v7
        with:
          name: junit-${{ matrix.runner }}
          path: target/nextest/default/junit.xml
