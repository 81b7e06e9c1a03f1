//! Formats an error and all of its causes as one line, for logs and status messages.

use std::error::Error;

/// Joins an error and its causes with colons.
///
/// Some libraries repeat the cause in their own message. Such a cause appears once.
pub fn chain(error: &dyn Error) -> String {
    let mut text = error.to_string();
    let mut source = error.source();
    while let Some(cause) = source {
        let message = cause.to_string();
        if !text.ends_with(&message) {
            text = format!("{text}: {message}");
        }
        source = cause.source();
    }
    text
}

#[cfg(test)]
mod tests {
    use std::io;

    use super::chain;

    #[test]
    fn a_repeated_cause_appears_once() {
        let refused = io::Error::other("connection refused");
        let repeats = io::Error::other("cannot read the store: connection refused");
        assert_eq!(chain(&refused), "connection refused");
        assert_eq!(chain(&repeats), "cannot read the store: connection refused");
        let error = anyhow::Error::new(refused).context("cannot read the store");
        assert_eq!(
            chain(error.as_ref()),
            "cannot read the store: connection refused"
        );
    }
}
