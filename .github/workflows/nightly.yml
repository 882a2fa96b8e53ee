# Runs what `cargo xtask test --all` adds to the checks of a pull request.
# This workflow is checked with actionlint, but has not run yet.
name: Nightly

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  RUSTUP_TOOLCHAIN: "1.95"

jobs:
  group:
    name: ${{ matrix.group }}
    strategy:
      fail-fast: false
      matrix:
        group:
          - variants
          - long
          - memcheck
          - collector
          - images
          - agents
          - containment
          - node-vm
          - two-nodes
          - package
          - platform
          - kvm
          - arm64
          - mutations
          # With --all, the property tests in these groups get a new seed.
          - core,agent,kubernetes,local
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade test builds the latest release tag.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/prepare-container
      - run: .ci/run --all --group ${{ matrix.group }}

  kata:
    name: kata
    # These runners have KVM, so the node needs no VM.
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 240
    env:
      KATA_VERSION: 4.1.0
      NOVA_KATA_DIR: /var/tmp/kata/opt/kata
      NOVA_KATA_DIRECT: "1"
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-container
      - name: Unpack Kata's release
        shell: bash
        run: |
          apt-get update && apt-get install --yes zstd
          mkdir /var/tmp/kata
          release=https://github.com/kata-containers/kata-containers/releases/download/$KATA_VERSION
          curl --fail --silent --show-error --location "$release/kata-static-$KATA_VERSION-amd64.tar.zst" |
            tar --extract --zstd --directory /var/tmp/kata --exclude '*nvidia*' --exclude '*confidential*'
      - run: .ci/run --all --group kata

  fuzz:
    name: Advisories, doctests and fuzzing
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: cargo xtask lint
      - run: cargo test --workspace --doc --features nova-supervisor/wasm,nova-policy/wasm
      - run: cargo xtask fuzz

  soak:
    name: Soak
    runs-on: ubuntu-24.04
    container:
      image: rust:1.95-bookworm
      options: --privileged --init
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: ./.github/actions/prepare-container
      - run: cargo xtask soak
