name: test
on:
  push:
    branches: [main]
  pull_request:
  workflow_call:
permissions:
  contents: read

jobs:
  check:
    strategy:
      fail-fast: false
      matrix:
        include:
          - name: gate
            command: .ci/run
          - name: dependencies
            command: make licenses advisories
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container:
      image: rust:1.100-bookworm
      # The tests create namespaces and mount file systems.
      options: --privileged --init
    env:
      CARGO_INCREMENTAL: "0"
      KODIAK_CACHE: /var/cache/kodiak
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - run: git config --global --add safe.directory "$PWD"
      - run: rustup component add clippy rustfmt
      - uses: actions/setup-node@v4
        with:
          node-version: 26
      # RocksDB, the tools, and the copy of the tree in which .ci/run builds. A cache is saved once for each key.
      - uses: actions/cache@v4
        with:
          path: |
            /var/cache/kodiak
            /usr/local/cargo/registry
          key: ${{ matrix.name }}-rust-1.100-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/rocksdb') }}-${{ github.sha }}
          restore-keys: ${{ matrix.name }}-rust-1.100-${{ hashFiles('Cargo.lock', 'Cargo.toml', 'scripts/rocksdb') }}-
      - run: ${{ matrix.command }}
