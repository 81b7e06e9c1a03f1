#!/usr/bin/env bash
# A patch release of rcgen changes the curve of `KeyPair::generate()` from P-256 to P-384.
#
# Seen with Rust 1.100.1:
#
#   rcgen 0.14.10: PKCS_ECDSA_P256_SHA256
#   rcgen 0.14.12: PKCS_ECDSA_P384_SHA384
#
# So a plain `cargo update` changes the keys of every CA and certificate that a program creates, and everything still
# compiles. Such a key no longer fits where P-256 is required, for example to sign tokens with ES256. Landbridge names
# the curve with `generate_for`, and clippy.toml forbids `generate`.
#
# This script needs cargo and a C compiler. It fails if the behaviour changes.
set -euo pipefail
folder=$(mktemp -d)
trap 'rm -rf "$folder"' EXIT
cd "$folder"

mkdir src
cat > src/main.rs <<'END'
fn main() {
    let key = rcgen::KeyPair::generate().unwrap();
    println!("{:?}", key.algorithm());
}
END

expect_algorithm() {
  cat > Cargo.toml <<END
[package]
name = "generate"
edition = "2024"

[dependencies]
rcgen = "=$1"
END
  algorithm=$(CARGO_TARGET_DIR="$folder/target" cargo run --quiet)
  echo "rcgen $1: $algorithm"
  if [ "$algorithm" != "$2" ]; then
    echo "the behaviour has changed: expected $2" >&2
    exit 1
  fi
}

expect_algorithm 0.14.10 PKCS_ECDSA_P256_SHA256
expect_algorithm 0.14.12 PKCS_ECDSA_P384_SHA384
