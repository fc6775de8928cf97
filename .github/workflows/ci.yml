name: CI

on:
  push:
    branches: [main]
  pull_request:

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  # Pinned, because compiler messages and the drivers' lints change between versions. `checks` installs its own toolchain.
  RUSTUP_TOOLCHAIN: 1.95.0
  # Every job gets a new machine, and `.ci/variants` reuses the builds in the checkout.
  ALKSTORE_CI_CACHE: none

jobs:
  stages:
    name: ${{ matrix.name }}
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    strategy:
      fail-fast: false
      matrix:
        # Each stage from `.ci/run --list` appears once. Stages that share a build share a job.
        include:
          - name: quick
            stages: format repository old-lock
          - name: checks
            stages: interleavings checks book
          - name: drivers
            stages: drivers
          - name: tests
            stages: cover no-postgres tests pooler sessions snapshot crossings clients bank benches last-release example features oldest-postgres tls
    steps:
      - uses: actions/checkout@v5
        with:
          # The public API and rolling deploy checks read the last release from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@v3
        with:
          init-shell: none
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal --component clippy,rustfmt
      - run: .ci/run ${{ matrix.stages }}
      - if: matrix.name == 'tests'
        run: .ci/variants

  # The README's two commands. These jobs haven't run yet.
  systems:
    name: ${{ matrix.os }}
    runs-on: ${{ matrix.os }}
    timeout-minutes: 45
    strategy:
      fail-fast: false
      matrix:
        os: [windows-2025, macos-15]
    defaults:
      run:
        shell: bash
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false
      - name: Install Rust
        run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo run -p alkstore-examples --no-default-features --bin webhooks
      - run: cargo test
