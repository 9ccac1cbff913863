# Compares the speed of a change with its base commit and with nats-server, and fails on a significant
# regression. The tables are in the job's summary. `scripts/perf-job` does the same anywhere.
name: perf

on:
  push:
    branches: [main]
  pull_request:
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: perf-${{ github.ref }}
  cancel-in-progress: true

jobs:
  perf:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - name: Rust toolchain
        run: |
          rustup toolchain install stable --profile minimal
          rustup default stable
          rustc --version --verbose
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry/index
            ~/.cargo/registry/cache
            ~/.cache/pip
            target
          key: perf-${{ runner.os }}-${{ hashFiles('Cargo.lock') }}-${{ github.sha }}
          restore-keys: |
            perf-${{ runner.os }}-${{ hashFiles('Cargo.lock') }}-
            perf-${{ runner.os }}-
      - name: Comparison
        env:
          # Of a push to main the commit before; empty when started by hand.
          BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
        run: scripts/perf-job "$BASE"
      - uses: actions/upload-artifact@v4
        if: always()
        with:
          name: perf
          path: |
            target/perf/*.json
            target/perf/*.html
            target/perf/*.md
          if-no-files-found: ignore
