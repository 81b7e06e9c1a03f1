//! Computes SHA-256 checksums as hexadecimal strings.

use std::fmt::Write;

use sha2::{Digest, Sha256};

/// SHA-256 of `data`, as lower-case hex.
pub fn sha256(data: impl AsRef<[u8]>) -> String {
    Sha256::digest(data)
        .iter()
        .fold(String::with_capacity(64), |mut hex, byte| {
            // Writing to a string cannot fail.
            let _ = write!(hex, "{byte:02x}");
            hex
        })
}
