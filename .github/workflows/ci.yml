name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Weekly, to find new security advisories.
    - cron: "17 4 * * 1"

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TARGET_DIR: ${{ github.workspace }}/target
  CARGO_INCREMENTAL: 0

jobs:
  make:
    name: make ${{ matrix.target }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        include:
          - target: test
          - target: msrv
          # These two install system packages and create network namespaces.
          - target: test-compat
            root: true
          - target: test-faults
            root: true
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build earlier releases from the history.
          fetch-depth: 0
      - uses: dtolnay/rust-toolchain@1.95.0
        with:
          components: clippy, rustfmt
      - uses: actions/setup-go@v5
        if: matrix.root
        with:
          go-version: "1.26"
          cache: false
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.132,cargo-deny@0.19.0
      - uses: actions/cache@v4
        with:
          path: target/rocksdb-*
          key: rocksdb-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'scripts/rocksdb') }}
      - run: make ${{ matrix.target }}
        if: ${{ !matrix.root }}
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make ${{ matrix.target }}
        if: matrix.root

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19.0
      - run: cargo deny check advisories
