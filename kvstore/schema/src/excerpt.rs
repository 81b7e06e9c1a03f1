//! Untrusted text, shortened and quoted for errors and log lines.

use std::fmt;

/// The first [`Excerpt::MAX_BYTES`] of an untrusted text.
///
/// It is displayed in quotes and with escaped control characters, so that a peer can neither flood a log nor
/// forge log lines.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Excerpt {
    text: String,
    cut: bool,
}

impl Excerpt {
    pub const MAX_BYTES: usize = 128;

    pub(crate) fn new(text: &str) -> Self {
        let end = text.floor_char_boundary(Self::MAX_BYTES);
        Self {
            text: text[..end].to_owned(),
            cut: end < text.len(),
        }
    }

    pub(crate) fn of_bytes(bytes: &[u8]) -> Self {
        let end = bytes.len().min(Self::MAX_BYTES);
        let mut excerpt = Self::new(&String::from_utf8_lossy(&bytes[..end]));
        excerpt.cut |= end < bytes.len();
        excerpt
    }

    /// Returns the truncated untrusted text, without quoting or escaping.
    pub fn as_str(&self) -> &str {
        &self.text
    }
}

impl fmt::Display for Excerpt {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}{}", self.text, if self.cut { "…" } else { "" })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_cut_between_characters() {
        let excerpt = Excerpt::new(&"ä".repeat(100));
        assert_eq!(excerpt.as_str().len(), Excerpt::MAX_BYTES);
        assert!(excerpt.to_string().ends_with('…'));

        let excerpt = Excerpt::new(&format!("x{}", "ä".repeat(100)));
        assert_eq!(excerpt.as_str().len(), Excerpt::MAX_BYTES - 1);
    }

    #[test]
    fn control_characters_are_escaped() {
        assert_eq!(
            Excerpt::of_bytes(b"a\n\x1b[31m\xff").to_string(),
            r#""a\n\u{1b}[31m�""#
        );
    }
}
