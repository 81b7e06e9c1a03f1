//! Invite tokens, which let one other cluster connect without this cluster's credentials.

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use landbridge_kvstore_schema::{ClusterName, ObjectName};
use serde::{Deserialize, Serialize};

use crate::checksum::sha256;

/// The prefix of every invite token, which makes the token recognizable to someone who finds it.
pub(crate) const TOKEN_PREFIX: &str = "landbridge-invite-";
/// The size limit of an invite token, which contains a CA certificate and a few URLs.
pub(crate) const MAX_TOKEN_BYTES: usize = 16 << 10;

/// The decoded content of an invite token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Token {
    /// The name of the cluster that issued the invite.
    pub cluster: ClusterName,
    /// Candidate URLs of the inviting cluster's `Join` service.
    pub urls: Vec<String>,
    /// The CA certificate of the inviting cluster, in PEM format.
    pub ca: String,
    /// The name of the invite's record in the store.
    pub id: ObjectName,
    pub secret: String,
}

impl Token {
    /// Returns the token as one word of text, which an administrator passes on.
    ///
    /// # Panics
    /// Never, because text can always be serialized.
    pub fn encode(&self) -> String {
        let content = serde_json::to_vec(self).expect("a token has only text");
        format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(content))
    }

    /// Parses an untrusted token. Returns `None` if it is malformed or too large.
    pub fn parse(text: &str) -> Option<Self> {
        let text = text
            .trim()
            .strip_prefix(TOKEN_PREFIX)
            .filter(|text| text.len() <= MAX_TOKEN_BYTES)?;
        serde_json::from_slice(&URL_SAFE_NO_PAD.decode(text).ok()?).ok()
    }

    /// Returns the SHA-256 hash of the secret in hexadecimal, which is what the store keeps.
    pub fn secret_hash(&self) -> String {
        sha256(&self.secret)
    }
}

impl std::fmt::Debug for Token {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Token")
            .field("cluster", &self.cluster)
            .field("urls", &self.urls)
            .field("id", &self.id)
            .finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_is_one_word_and_keeps_its_content() {
        let token = Token {
            cluster: ClusterName::new("b").unwrap(),
            urls: vec!["https://192.0.2.1:2391".to_owned()],
            ca: "-----BEGIN CERTIFICATE-----".to_owned(),
            id: ObjectName::new("07ab").unwrap(),
            secret: "s3cret".to_owned(),
        };
        let text = token.encode();
        assert!(
            text.starts_with(TOKEN_PREFIX) && !text.contains(char::is_whitespace),
            "{text}"
        );
        assert_eq!(Token::parse(&format!("{text}\n")), Some(token));
        for other in [
            "",
            "landbridge-invite-",
            "landbridge-invite-e30",
            &text[..40],
            &text[5..],
        ] {
            assert_eq!(Token::parse(other), None, "{other:?}");
        }
    }
}
