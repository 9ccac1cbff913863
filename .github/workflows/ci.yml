# Runs on GitHub what `.ci/run` runs anywhere, and `cargo deny check advisories`.
name: ci

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
      # Warnings are errors here, and a newer Clippy has new ones. The nightly job tries the newest.
      - name: Rust toolchain
        run: |
          version=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$version" --profile minimal --component rustfmt,clippy
          rustup default "$version"
          rustc --version --verbose
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.npm
            ~/.cache/pip
            ~/.cache/trunkline-tools
            target
          key: ci-${{ runner.os }}-${{ hashFiles('Cargo.lock', 'tests/clients/rust/Cargo.lock') }}-${{ github.sha }}
          restore-keys: |
            ci-${{ runner.os }}-${{ hashFiles('Cargo.lock', 'tests/clients/rust/Cargo.lock') }}-
            ci-${{ runner.os }}-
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
      # It brings cargo-nextest and cargo-deny ready-made.
      - uses: mamba-org/setup-micromamba@v2
      # With the runner's 8 MiB of locked memory, most tests would run on epoll.
      - name: Checks and tests
        run: |
          sudo prlimit --pid $$ --memlock=unlimited
          .ci/run

  # Not in `.ci/run`, because it needs the database of RustSec.
  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v7
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          command: check advisories
