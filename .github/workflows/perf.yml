# Compares the speed of a change with its base commit, the last release and nats-server, and fails on
# a significant regression. The tables are in the job's summary. `scripts/perf-job` does the same anywhere.
name: perf

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

# Each push is compared only with the one before, so none may cancel another's run.
concurrency:
  group: perf-${{ github.event.pull_request.number || github.sha }}
  cancel-in-progress: true

jobs:
  perf:
    strategy:
      fail-fast: false
      matrix:
        # The comparison with the release catches small losses that add up.
        base: [previous, release]
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - name: Rust toolchain
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
          rustc --version --verbose
      - uses: actions/cache@v5
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/pip
            target
          key: perf-${{ matrix.base }}-${{ runner.os }}-${{ hashFiles('Cargo.lock') }}-${{ github.sha }}
          restore-keys: |
            perf-${{ matrix.base }}-${{ runner.os }}-${{ hashFiles('Cargo.lock') }}-
            perf-${{ matrix.base }}-${{ runner.os }}-
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - name: Comparison
        env:
          # Of a push to main the commit before; empty when started by hand.
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: |
          # With the runner's 8 MiB of locked memory, servers with many shards would use epoll.
          sudo prlimit --pid $$ --memlock=unlimited
          [ "${{ matrix.base }}" = previous ] || BASE=$(scripts/ci/last-release)
          scripts/perf-job "$BASE"
      - uses: actions/upload-artifact@v7
        if: always()
        with:
          name: perf-${{ matrix.base }}
          path: |
            target/perf/*.json
            target/perf/*.html
            target/perf/*.md
          if-no-files-found: ignore
