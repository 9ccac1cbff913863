# Runs the long form of the tests every night. Each script does the same anywhere.
name: nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  all:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v7
      - name: Rust toolchain
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
          rustc --version --verbose
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: mamba-org/setup-micromamba@v2
      # As root, for the tests that need disks and networks of their own.
      - name: All tests
        run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test --all

  fresh-seeds:
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    steps:
      - uses: actions/checkout@v7
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: Each simulator on new seeds for ten minutes
        run: scripts/fresh-seeds 600

  sanitize:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-go@v7
        with:
          go-version: "1.27"
          cache: false
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v7
        with:
          node-version: "26"
      - uses: actions/setup-java@v5
        with:
          distribution: temurin
          java-version: "25"
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: The broker under AddressSanitizer
        run: |
          sudo prlimit --pid $$ --memlock=unlimited
          scripts/sanitize

  platforms:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { runner: ubuntu-24.04, checks: --here docker }
          - { runner: ubuntu-24.04-arm, checks: --here docker arm }
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      - uses: mamba-org/setup-micromamba@v2
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: Docker and ARM without emulation
        run: |
          scripts/debian-packages golang-github-containers-common # It has a seccomp profile.
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/platforms ${{ matrix.checks }}

  code-size:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - run: rustup toolchain install stable --profile minimal && rustup default stable
      - name: The machine code of each crate, beside the last release
        run: scripts/code-size

  # New releases of glibc and GCC break the C code of dependencies first. These jobs install only
  # what the README asks for, and use `cargo install --git`, which ignores `.cargo/config.toml`.
  distributions:
    strategy:
      fail-fast: false
      matrix:
        include:
          - { image: "debian:testing", install: "apt-get update && apt-get install --yes" }
          - { image: "ubuntu:rolling", install: "apt-get update && apt-get install --yes" }
          - { image: "fedora:latest", install: "dnf install --assumeyes --allowerasing" }
    runs-on: ubuntu-24.04
    container: ${{ matrix.image }}
    timeout-minutes: 45
    env:
      DEBIAN_FRONTEND: noninteractive
    steps:
      - name: A C compiler, and what the checkout and rustup need
        run: ${{ matrix.install }} gcc git curl ca-certificates
      - uses: actions/checkout@v7
      - name: Rust toolchain
        run: |
          curl --proto '=https' --silent --show-error --fail https://sh.rustup.rs | sh -s -- -y --profile minimal
          echo "$HOME/.cargo/bin" >> "$GITHUB_PATH"
      - name: Install both programs, and pass messages through the broker
        run: |
          # cargo cannot fetch from a shallow clone, so the sources get a repository of their own.
          rm -rf .git
          git config --global --add safe.directory "$PWD"
          git init --quiet && git add --all
          git -c user.name=ci -c user.email=ci@ci.invalid commit --quiet --message sources
          cargo install --locked --git "file://$PWD" trunkline bench-harness
          trunkline-bench run stream-publish-window --start trunkline

  # `ci` uses the rust-version of Cargo.toml.
  newest-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - name: Lint with the newest Rust
        run: |
          rustup toolchain install stable --profile minimal --component clippy
          cargo +stable clippy --workspace --all-targets --locked -- -D warnings

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
