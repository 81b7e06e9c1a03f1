//! Tests of the public API: encoding, decoding, and refused records.
#![expect(
    clippy::unwrap_used,
    reason = "a failure in a helper of a test is a failure of the test"
)]

mod golden;
mod landbridge;
mod properties;
mod rejections;
mod samples;
mod selection;
mod traffic;
