//! The fuzz harness for what two clusters exchange when one of them joins with an invite: the
//! token, certificates, and a certificate signing request. See `tests/fuzz/README.md`.

use std::time::{Duration, SystemTime};

use base64::Engine as _;
use base64::engine::general_purpose::{STANDARD, URL_SAFE_NO_PAD};

use crate::invite::{MAX_TOKEN_BYTES, TOKEN_PREFIX, Token};
use crate::{Certificate, blocks, request};

/// A time at which the certificates of the corpus are valid, in seconds since the Unix epoch.
const NOW_SECONDS: u64 = 1_800_000_000;

/// Reads the input as each of the formats. Returns whether it is valid in one of them.
///
/// All formats wrap their content in Base64, which hides its structure from the fuzzer. So the
/// input is tried both as the complete text and as the content.
pub fn invite(input: &[u8]) -> bool {
    let text = String::from_utf8_lossy(input);
    let token_text = format!("{TOKEN_PREFIX}{}", URL_SAFE_NO_PAD.encode(input));

    let results = [
        read_token(&text),
        read_token(&token_text),
        read_certificates(&text),
        read_certificates(&pem("CERTIFICATE", input)),
        request::public_key(&text).is_ok(),
        request::public_key(&pem("CERTIFICATE REQUEST", input)).is_ok(),
    ];
    results.contains(&true)
}

fn pem(label: &str, content: &[u8]) -> String {
    let content = STANDARD.encode(content);
    format!("-----BEGIN {label}-----\n{content}\n-----END {label}-----\n")
}

fn read_token(text: &str) -> bool {
    let Some(token) = Token::parse(text) else {
        return false;
    };

    read_certificates(&token.ca);

    // The escapes of JSON can make a token too large when it is encoded again.
    let encoded = token.encode();
    if encoded.len() <= MAX_TOKEN_BYTES {
        assert_eq!(Token::parse(&encoded), Some(token));
    }
    true
}

/// Reads all certificates in a text. Returns whether one of them is valid.
fn read_certificates(text: &str) -> bool {
    let certificates: Vec<Certificate> = blocks(text)
        .filter_map(|block| Certificate::from_pem(block).ok())
        .collect();

    certificates.iter().for_each(inspect);
    !certificates.is_empty()
}

/// Calls the methods that parse further fields of a certificate.
fn inspect(certificate: &Certificate) {
    let now = SystemTime::UNIX_EPOCH + Duration::from_secs(NOW_SECONDS);

    certificate.serial_number();
    certificate.client_key();
    certificate.is_due_for_renewal(now);
    certificate.covers(&[]);
    let _ = certificate.check_ca(now);
    let _ = certificate.check_client("remote-lyon", certificate, now);
}

#[cfg(test)]
mod tests {
    #[test]
    fn the_invite_corpus_has_its_known_results() {
        landbridge_lab::replay_corpus("invite", super::invite);
    }
}
