name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    # Nightly, to run all shards and to find new security advisories.
    - cron: "17 4 * * *"
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.event_name }}-${{ github.ref }}
  cancel-in-progress: true

env:
  CARGO_TARGET_DIR: ${{ github.workspace }}/target
  # Compile RocksDB from the source that is shipped.
  DIPPER_ROCKSDB: source
  # If empty, the commit selects the shard.
  SHARD: ${{ (github.event_name == 'schedule' || github.event_name == 'workflow_dispatch') && 'all' || '' }}
  CARGO_INCREMENTAL: 0

jobs:
  tier:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    strategy:
      fail-fast: false
      matrix:
        include:
          - { name: test, command: .ci/run test test-cluster }
          - { name: lint, command: .ci/run lint }
          - { name: msrv, command: make msrv }
          # These two install system packages and create network namespaces.
          - { name: test-compat, command: .ci/run test-compat, root: true }
          - { name: test-faults, command: .ci/run test-faults, root: true }
    steps:
      - uses: actions/checkout@v4
        with:
          # The upgrade tests build the last release from the history.
          fetch-depth: 0
      # This also pins clippy and rustfmt. scripts/lint pins the linters that it installs.
      - uses: dtolnay/rust-toolchain@1.100.1
        with:
          components: clippy, rustfmt
      - uses: actions/setup-go@v5
        if: matrix.root
        with:
          go-version: "1.27"
          cache-dependency-path: "**/go.sum"
      - uses: actions/setup-python@v5
        with:
          python-version-file: .python-version
      - uses: actions/setup-node@v4
        if: matrix.root
        with:
          node-version: 26
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-nextest@0.9.132,cargo-deny@0.19.0,shellcheck@0.9.0
      # RocksDB, the dependencies, the tools and the last release.
      - uses: actions/cache@v4
        with:
          path: |
            ~/.cargo/registry
            target
          key: ${{ matrix.name }}-${{ runner.arch }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/*', '.github/**') }}
      - run: ${{ matrix.command }}
        if: ${{ !matrix.root }}
      - run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" ${{ matrix.command }}
          sudo chown -R "$USER" target ~/.cargo "$(go env GOCACHE)" "$(go env GOMODCACHE)"
        if: matrix.root
      - run: make suite NAME=long-tests
        if: matrix.name == 'test-compat' && env.SHARD == 'all'
      - run: |
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" make suite NAME=robustness
          sudo chown -R "$USER" target ~/.cargo "$(go env GOCACHE)" "$(go env GOMODCACHE)"
        if: matrix.name == 'test-faults' && env.SHARD == 'all'
      # A seed does not repeat the timing, so the history of a failed run is the only evidence.
      - run: "[ ! -d target/robustness ] || sudo chmod -R a+rX target/robustness"
        if: failure() && matrix.name == 'test-faults'
      - uses: actions/upload-artifact@v4
        if: failure() && matrix.name == 'test-faults'
        with:
          name: robustness
          path: target/robustness
          if-no-files-found: ignore

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    steps:
      - uses: actions/checkout@v4
      - uses: taiki-e/install-action@v2
        with:
          tool: cargo-deny@0.19.0
      - run: cargo deny check advisories
