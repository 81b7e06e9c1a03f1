//! Replaces addresses in text, so that a report can be shared.

use std::collections::BTreeMap;
use std::net::IpAddr;

/// Replaces each IP address with a placeholder such as `ipv4-1`, consistently across all texts.
#[derive(Debug, Default)]
pub(super) struct Redaction {
    words: BTreeMap<IpAddr, String>,
}

impl Redaction {
    pub(super) fn apply(&mut self, text: &str) -> String {
        // All letters count as word characters, so that no IPv6 address is found inside a name such
        // as `cache::added`.
        let is_word_char = |char: char| char.is_alphanumeric() || matches!(char, ':' | '.' | '_');

        let mut redacted = String::with_capacity(text.len());
        let mut rest = text;
        while let Some(start) = rest.find(is_word_char) {
            let (separator, word_onwards) = rest.split_at(start);
            let end = word_onwards
                .find(|char| !is_word_char(char))
                .unwrap_or(word_onwards.len());
            let (word, remainder) = word_onwards.split_at(end);
            redacted.push_str(separator);
            match self.replace(word) {
                Some(replaced) => redacted.push_str(&replaced),
                None => redacted.push_str(word),
            }
            rest = remainder;
        }
        redacted + rest
    }

    /// Replaces the address in a word such as `10.1.2.3`, `10.1.2.3:80` or `peer:10.1.2.3`, keeping
    /// trailing punctuation. Returns `None` if there is nothing to redact.
    fn replace(&mut self, word: &str) -> Option<String> {
        let trimmed = word.trim_end_matches('.');
        // Two trailing colons are part of an IPv6 prefix, not punctuation.
        let trimmed = if trimmed.ends_with("::") {
            trimmed
        } else {
            trimmed.trim_end_matches(':')
        };

        // The word is an IP address, `ADDRESS:PORT` or `LABEL:ADDRESS`. Keep the port or label.
        let (prefix, address, suffix) = if let Ok(address) = trimmed.parse::<IpAddr>() {
            ("", address, "")
        } else {
            let (before_colon, after_colon) = trimmed.rsplit_once(':')?;
            if let Ok(address) = before_colon.parse::<IpAddr>() {
                ("", address, &trimmed[before_colon.len()..])
            } else {
                (
                    &trimmed[..=before_colon.len()],
                    after_colon.parse::<IpAddr>().ok()?,
                    "",
                )
            }
        };
        if address.is_loopback() || address.is_unspecified() {
            return None;
        }

        let number = self.words.len() + 1;
        let version = if address.is_ipv4() { "ipv4" } else { "ipv6" };
        let replacement = self
            .words
            .entry(address)
            .or_insert_with(|| format!("{version}-{number}"));
        Some(format!(
            "{prefix}{replacement}{suffix}{}",
            &word[trimmed.len()..]
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_replaced_and_other_text_stays() {
        let mut redaction = Redaction::default();
        for (text, expected) in [
            (
                "from 10.1.2.3:80 to [fd00::1]:443.",
                "from ipv4-1:80 to [ipv6-2]:443.",
            ),
            (
                "10.1.2.3/24, 127.0.0.1 and fd00::1.",
                "ipv4-1/24, 127.0.0.1 and ipv6-2.",
            ),
            (
                "fd00::1, fd10:1::/64 and std::",
                "ipv6-2, ipv6-3/64 and std::",
            ),
            ("peer:10.1.2.3 cache::added", "peer:ipv4-1 cache::added"),
            (
                "2026-12-22T08:45:10.123 version 0.1.0 M0102 deadbeef",
                "2026-12-22T08:45:10.123 version 0.1.0 M0102 deadbeef",
            ),
        ] {
            assert_eq!(redaction.apply(text), expected);
        }
    }
}
