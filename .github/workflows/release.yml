# Builds a release from a tag, tries it out, and drafts it with checksums and provenance. Started manually, it only builds and tries.
#
# Nothing goes to a registry unless these variables of the repository are set:
#   REGISTRY        HOST/OWNER for the images and the chart. The secrets REGISTRY_USER and REGISTRY_PASSWORD log in.
#   PUBLISH_CRATES  `true` publishes dipper-proto and dipper-client with the secret CARGO_REGISTRY_TOKEN.
# Those jobs run in the environment `release`, which can hold the secrets and require an approval.
name: Release

on:
  push:
    tags: ["v*"]
  workflow_dispatch:

permissions:
  contents: read

concurrency: ${{ github.workflow }}-${{ github.ref }}

defaults:
  run:
    # Unlike the default, this sets pipefail.
    shell: bash

env:
  CARGO_TARGET_DIR: /tmp/target
  REGISTRY: ${{ vars.REGISTRY }}

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 5
    steps:
      - uses: actions/checkout@v7
      - run: deploy/packaging/check-tag "$GITHUB_REF_NAME"
        if: github.ref_type == 'tag'

  # No cache is used, so that the provenance covers all that was compiled.
  build:
    needs: check
    runs-on: ubuntu-24.04
    # Debian 12. On the runner's newer glibc, the binaries would need more than the manual promises.
    container: python:3.15-bookworm
    timeout-minutes: 150
    strategy:
      matrix:
        include:
          - { arch: amd64, directory: packages }
          - { arch: arm64, directory: packages-arm64 }
    steps:
      - uses: actions/checkout@v7
      # The checkout belongs to the runner's user, and the container runs as root.
      - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: make setup dist ARCH=${{ matrix.arch }}
      - run: PARTS=release_files tests/packages/run "$CARGO_TARGET_DIR/${{ matrix.directory }}"
      - uses: actions/upload-artifact@v7
        with:
          name: packages-${{ matrix.arch }}
          path: ${{ env.CARGO_TARGET_DIR }}/${{ matrix.directory }}
          if-no-files-found: error

  assemble:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
      - uses: actions/download-artifact@v8
        with:
          pattern: packages-*
          path: /tmp/packages
      - run: deploy/packaging/assemble /tmp/release /tmp/packages/*
      - uses: actions/upload-artifact@v7
        with:
          name: release
          path: /tmp/release
          if-no-files-found: error

  dry-run:
    needs: assemble
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 45
    strategy:
      matrix:
        include:
          - { runner: ubuntu-24.04, parts: "" }
          # The parts on Kubernetes do not depend on the architecture.
          - { runner: ubuntu-24.04-arm, parts: --only tarball --only debian --only image }
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: mamba-org/setup-micromamba@v2
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: /tmp/release
      - run: sudo apt-get update && sudo apt-get install -y debian-archive-keyring debootstrap nftables skopeo umoci
      - run: sudo --preserve-env env "PATH=$PATH" tests/release/run /tmp/release ${{ matrix.parts }}

  draft:
    needs: dry-run
    if: github.event_name == 'push'
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: /tmp/release
      - uses: actions/attest@v4
        with:
          subject-checksums: /tmp/release/SHA256SUMS
      - run: |
          deploy/packaging/check-tag "$GITHUB_REF_NAME" >/tmp/notes.md
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Dipper ${GITHUB_REF_NAME#v}" --notes-file /tmp/notes.md /tmp/release/*
        env:
          GH_TOKEN: ${{ github.token }}

  push:
    needs: draft
    if: vars.REGISTRY != ''
    runs-on: ubuntu-24.04
    environment: release
    timeout-minutes: 15
    permissions:
      contents: read
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - uses: actions/download-artifact@v8
        with:
          name: release
          path: /tmp/release
      - run: |
          skopeo login --username "$LOGIN" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
          helm registry login --username "$LOGIN" --password-stdin "${REGISTRY%%/*}" <<<"$PASSWORD"
        env:
          LOGIN: ${{ secrets.REGISTRY_USER }}
          PASSWORD: ${{ secrets.REGISTRY_PASSWORD }}
      - run: deploy/packaging/push /tmp/release "$REGISTRY" | tee /tmp/digests
      - uses: actions/attest@v4
        with:
          subject-checksums: /tmp/digests

  crates:
    needs: draft
    if: vars.PUBLISH_CRATES == 'true'
    runs-on: ubuntu-24.04
    environment: release
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v7
      - uses: dtolnay/rust-toolchain@1.100.1
      # `assemble` has built these crates, so no dependency's build script runs beside the token.
      - run: cargo publish --locked --no-verify -p dipper-proto -p dipper-client
        env:
          CARGO_REGISTRY_TOKEN: ${{ secrets.CARGO_REGISTRY_TOKEN }}
