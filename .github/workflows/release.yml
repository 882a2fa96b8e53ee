# Builds the files of a release as the artifact "release". A maintainer publishes them.
# This workflow is checked with actionlint, but has not run yet.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    name: Build for ${{ matrix.arch }}
    strategy:
      matrix:
        include:
          - {arch: amd64, runner: ubuntu-24.04}
          - {arch: arm64, runner: ubuntu-24.04-arm}
    runs-on: ${{ matrix.runner }}
    # The programs need the glibc that they were built with, so this is the oldest supported host.
    container: rust:1.95-bookworm
    timeout-minutes: 300
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      # For helm, syft and cargo-deny.
      - uses: mamba-org/setup-micromamba@v2
        with:
          init-shell: none
      - name: Check advisories, and build the packages, images and chart
        run: cargo xtask dist --pgo --release "$GITHUB_REF_NAME"
      - uses: actions/upload-artifact@v4
        with:
          name: dist-${{ matrix.arch }}
          path: target/dist
          if-no-files-found: error

  smoke:
    name: Run the package with KVM on Ubuntu
    needs: build
    # The arm64 runners have no KVM.
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.95
      - uses: actions/download-artifact@v4
        with:
          name: dist-amd64
          path: dist-amd64
      - run: cargo xtask smoke dist-amd64/*.deb

  merge:
    name: Combine the architectures
    needs: smoke
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.95
      - uses: actions/download-artifact@v4
        with:
          pattern: dist-*
      - run: cargo xtask dist --merge dist-amd64 dist-arm64
      - uses: actions/upload-artifact@v4
        with:
          name: release
          path: target/dist
          if-no-files-found: error
