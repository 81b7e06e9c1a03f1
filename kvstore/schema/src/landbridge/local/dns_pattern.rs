//! Patterns for DNS names, as in `matchName` and `matchPattern` of Cilium's policies.

use std::fmt;

use serde::{Deserialize, Serialize};

/// A DNS name in lower case and without the final dot, which may have wildcards (Cilium, `pkg/fqdn/matchpattern`).
///
/// | pattern | matches | does not match |
/// |---|---|---|
/// | `*` | all names | |
/// | `*.x.io` | `a.x.io` | `x.io`, `a.b.x.io` |
/// | `**.x.io` | `a.x.io`, `a.b.x.io` | `x.io` |
/// | `*x.io` | `x.io`, `ax.io` | `a.x.io` |
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct DnsPattern(String);

/// A string that is not a valid [`DnsPattern`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid DNS name {0:?}, use 1 to 255 letters, digits, and the characters - _ . *")]
pub struct InvalidDnsPattern(String);

impl DnsPattern {
    /// Whether a byte may occur in a DNS label that patterns match. A name with other bytes in a
    /// label matches only the pattern `*`.
    pub const fn is_plain(byte: u8) -> bool {
        byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_'
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_all(&self) -> bool {
        self.0 == "*"
    }

    /// Returns the DNS labels that follow the pattern's last wildcard label. Every matching name
    /// ends with this suffix.
    pub fn suffix(&self) -> &str {
        match self.0.rsplit_once('*') {
            Some((_, rest)) => rest.split_once('.').map_or("", |(_, labels)| labels),
            None => &self.0,
        }
    }

    /// Whether the pattern matches `name`, which must be in lower case and have no trailing dot. A
    /// dot within a label must be escaped.
    pub fn matches(&self, name: &str) -> bool {
        if self.is_all() {
            return true;
        }
        if !name
            .bytes()
            .all(|byte| byte == b'.' || Self::is_plain(byte))
        {
            return false;
        }

        let parent_pattern = self.0.strip_prefix("**.");
        let pattern = parent_pattern.unwrap_or(self.as_str());
        let mut labels = name.rsplit('.');
        for label_pattern in pattern.rsplit('.') {
            let is_match = labels
                .next()
                .is_some_and(|label| matches_label(label_pattern, label));
            if !is_match {
                return false;
            }
        }

        // A leading `**.` must match at least one more DNS label. Any other pattern must have
        // consumed the whole name.
        labels.next().is_some() == parent_pattern.is_some()
    }
}

fn matches_label(pattern: &str, label: &str) -> bool {
    let Some((prefix, rest)) = pattern.split_once('*') else {
        return pattern == label;
    };
    let (middle, suffix) = rest.rsplit_once('*').unwrap_or(("", rest));
    let Some(mut unmatched_text) = label.strip_prefix(prefix) else {
        return false;
    };

    // Match each literal between two wildcards at its first occurrence, which leaves the most text
    // for the rest of the pattern.
    for part in middle.split('*') {
        let Some((_, text_after_part)) = unmatched_text.split_once(part) else {
            return false;
        };
        unmatched_text = text_after_part;
    }
    unmatched_text.ends_with(suffix)
}

impl TryFrom<String> for DnsPattern {
    type Error = InvalidDnsPattern;

    fn try_from(text: String) -> Result<Self, InvalidDnsPattern> {
        let name = text.trim().strip_suffix('.').unwrap_or(text.trim());
        if !(1..=255).contains(&name.len())
            || !name
                .bytes()
                .all(|byte| Self::is_plain(byte) || b".*".contains(&byte))
        {
            return Err(InvalidDnsPattern(text));
        }

        Ok(Self(if name.bytes().all(|byte| byte == b'*') {
            "*".to_owned()
        } else {
            name.to_ascii_lowercase()
        }))
    }
}

impl From<DnsPattern> for String {
    fn from(pattern: DnsPattern) -> Self {
        pattern.0
    }
}

impl fmt::Display for DnsPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The results are those of Cilium 1.20.
    #[test]
    fn wildcards_stay_within_a_label_unless_two_begin_the_pattern() {
        for (pattern, matching, others) in [
            ("**.", &["", "x.io", "a\\046b.io"][..], &[][..]),
            ("X.io.", &["x.io"], &["ax.io", "a.x.io", "io", "x.io.evil"]),
            ("*.x.io", &["a.x.io"], &["x.io", "a.b.x.io", "a\\046b.x.io"]),
            (
                "**.x.io",
                &["a.x.io", "a.b.c.x.io", "_s._tcp.x.io"],
                &["x.io", "ax.io"],
            ),
            ("**x.io", &["x.io", "ax.io"], &["a.x.io"]),
            ("a.**.x.io", &["a.b.x.io"], &["a.x.io", "a.b.c.x.io"]),
            ("s3-*-*.x.io", &["s3-eu-1.x.io"], &["s3-eu.x.io"]),
        ] {
            let pattern = DnsPattern::try_from(pattern.to_owned()).unwrap();
            for name in matching {
                assert!(
                    pattern.matches(name) && name.ends_with(pattern.suffix()),
                    "{pattern} {name}"
                );
            }
            assert_eq!(
                others.iter().find(|name| pattern.matches(name)),
                None,
                "{pattern}"
            );
        }
        assert!(
            ["", "a b", "http://x.io"]
                .iter()
                .all(|text| DnsPattern::try_from((*text).to_owned()).is_err())
        );
    }
}
