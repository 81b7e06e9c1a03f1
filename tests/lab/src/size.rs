//! Sizes of tests: small for `cargo xtask test`, large for `cargo xtask test --full`.

use std::env;

/// Whether tests run at their full size. `cargo xtask test --full` sets `LANDBRIDGE_TEST_FULL`.
pub fn is_full_size() -> bool {
    env::var_os("LANDBRIDGE_TEST_FULL").is_some()
}

/// Selects the size of a test, such as its number of seeds.
pub fn by_size<T>(small: T, full: T) -> T {
    if is_full_size() { full } else { small }
}
