# This workflow is checked with actionlint, but has not run yet.
name: CI

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  # Pinned because clippy runs with warnings denied. Keep in step with `rust-version`.
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  check:
    name: Lints and the README's commands
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - uses: Swatinem/rust-cache@v2
      - run: cargo fetch --locked
      - run: cargo xtask lint
      - run: cargo xtask demo
      - run: cargo xtask test

  # The merge tier needs root and Debian. It skips the test that needs the host network, which the job above runs,
  # and those that need Linux 6.16 unless the runner has it.
  merge:
    name: Merge tier
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-container
      - uses: Swatinem/rust-cache@v2
      - run: CARGO_TARGET_DIR="$PWD/target" .ci/run
