name: Set up the build
description: Installs Rust, Go and Node.js in a Debian container. `cargo xtask` installs all other tools itself.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get update
        # The checkout belongs to the runner's user, and the job runs as root.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"

    # Keep this version equal to `rust-version` in Cargo.toml. Debian's Rust builds the BPF programs.
    - uses: dtolnay/rust-toolchain@1.100.1
      with:
        components: clippy, rustfmt
        targets: x86_64-unknown-linux-gnu, aarch64-unknown-linux-gnu

    - uses: actions/setup-go@v5
      with:
        go-version: "1.27"
        cache: false

    - uses: actions/setup-node@v4
      with:
        node-version: 26
