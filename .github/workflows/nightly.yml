name: Nightly

on:
  schedule:
    - cron: "17 1 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  long-tests:
    name: ${{ matrix.command }}
    strategy:
      fail-fast: false
      # Each command has its own machine, because a real Kubernetes times out beside other work.
      matrix:
        command:
          - test --full
          - test --kernel 6.12 --arch arm64
          - fuzz
          - soak --minutes 60
          - soak matrix
          - soak kubernetes
          - soak cilium
          - soak mcs
          - soak any-network
          - soak gateway
          - soak network-policy
          - soak upgrade
          - soak etcd
          - release && cargo xtask soak release target/releases/landbridge-*
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: buildpack-deps:bookworm
      options: --privileged --cgroupns=host --init --volume /lib/modules:/lib/modules:ro
    steps:
      - uses: actions/checkout@v4
        with:
          # `soak upgrade` builds an earlier commit.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: cargo xtask ${{ matrix.command }}
        env:
          CARGO_INCREMENTAL: "0"

  # A release builds clusterctl for macOS, and must not be the first to notice that it cannot.
  macos:
    runs-on: macos-15
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
      - uses: dtolnay/rust-toolchain@1.100.1
      - run: brew install protobuf
      - run: cargo run --locked --package clusterctl -- version --client
