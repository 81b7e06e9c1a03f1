//! Identifies a request in errors and logs.

use std::fmt;

/// Describes a store request in errors and logs by its operation, key and endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Call {
    /// The name of the operation, for example `put`.
    pub operation: &'static str,
    /// The key, prefix or lease ID that the request refers to.
    pub key: String,
    /// The store endpoint that the request is sent to, or a list of all endpoints if none has been
    /// selected yet.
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
