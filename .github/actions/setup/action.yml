name: Set up the build
description: Installs Rust and Go in a Debian container. `cargo xtask` installs all other tools itself.

runs:
  using: composite
  steps:
    - shell: bash
      run: |
        apt-get update
        # The checkout belongs to the runner's user, and the job runs as root.
        git config --global --add safe.directory "$GITHUB_WORKSPACE"

    # Keep this version equal to `rust-version` in Cargo.toml. With its sources and both targets, this
    # compiler also builds the BPF programs and arm64, so a release does not depend on Debian's Rust.
    - uses: dtolnay/rust-toolchain@1.95.0
      with:
        components: clippy, rustfmt, rust-src
        targets: x86_64-unknown-linux-gnu, aarch64-unknown-linux-gnu

    - uses: actions/setup-go@v5
      with:
        go-version: stable
        cache: false
