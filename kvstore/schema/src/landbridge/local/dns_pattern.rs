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

/// Why a text is no [`DnsPattern`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("invalid DNS name {0:?}, use 1 to 255 letters, digits, and the characters - _ . *")]
pub struct InvalidDnsPattern(String);

impl DnsPattern {
    /// Whether a byte can be part of a label that patterns match. Other labels match only `*` alone.
    pub const fn is_plain(byte: u8) -> bool {
        byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_'
    }

    pub fn as_str(&self) -> &str {
        &self.0
    }

    pub fn is_all(&self) -> bool {
        self.0 == "*"
    }

    /// The last labels, up to one with a wildcard. Each name that matches ends with them.
    pub fn suffix(&self) -> &str {
        match self.0.rsplit_once('*') {
            Some((_, rest)) => rest.split_once('.').map_or("", |(_, labels)| labels),
            None => &self.0,
        }
    }

    /// Whether it matches a name in lower case, without the final dot. A dot within a label has to be escaped.
    pub fn matches(&self, name: &str) -> bool {
        if self.is_all() {
            return true;
        }
        let (is_deep, pattern) = self
            .0
            .strip_prefix("**.")
            .map_or((false, self.as_str()), |rest| (true, rest));
        let mut labels = name.rsplit('.');
        name.bytes()
            .all(|byte| byte == b'.' || Self::is_plain(byte))
            && pattern.rsplit('.').all(|wanted| {
                labels
                    .next()
                    .is_some_and(|label| matches_label(wanted, label))
            })
            && labels.next().is_some() == is_deep
    }
}

fn matches_label(pattern: &str, label: &str) -> bool {
    let Some((begin, rest)) = pattern.split_once('*') else {
        return pattern == label;
    };
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    // The first place of each part leaves the most text for the others.
    let after = |text| {
        middle
            .split('*')
            .try_fold(text, |text: &str, part| Some(text.split_once(part)?.1))
    };
    label
        .strip_prefix(begin)
        .and_then(after)
        .is_some_and(|rest| rest.ends_with(end))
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
