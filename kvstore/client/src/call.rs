//! Identifies a request in errors and logs.

use std::fmt;

/// A request: the operation, the key and the endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// For example `put`.
    pub operation: &'static str,
    /// The key, prefix or lease.
    pub key: String,
    /// The selected endpoint, or all of them if none was selected yet.
    pub endpoint: String,
}

impl fmt::Display for Call {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "{} of {:?} at {}",
            self.operation, self.key, self.endpoint
        )
    }
}
