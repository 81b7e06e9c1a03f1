//! Checks what the DNS proxy makes of arbitrary queries and answers.

use std::net::IpAddr;

use landbridge_kvstore_schema::DnsPattern;
use landbridge_proxy_contract::control::DnsDenial;
use landbridge_proxy_contract::dns::{Answer, Question};

use super::message::{Failure, read_answer, read_query};

/// The size of a UDP message that every client accepts (RFC 1035, section 4.2.1).
const MAX_PLAIN_MESSAGE_BYTES: usize = 512;

/// Parses a query and its answers. Returns whether the query and all answers are valid.
pub(crate) fn exchange<'a>(query: &[u8], answers: impl Iterator<Item = &'a [u8]>) -> bool {
    let Some(question) = read_query(query) else {
        return false;
    };
    check_name(&question.name);
    check_error_replies(query, &question);

    let mut are_all_valid = true;
    for message in answers {
        match read_answer(message, &question) {
            Some(answer) => check_answer(&answer, message),
            None => are_all_valid = false,
        }
    }
    are_all_valid
}

/// Names are matched against policies and printed in flows, so all unusual bytes must be escaped.
fn check_name(name: &str) {
    let is_expected = |byte: u8| DnsPattern::is_plain(byte) || byte == b'.' || byte == b'\\';
    assert!(name.bytes().all(is_expected), "{name:?}");
    assert!(!name.contains(".."), "{name:?}");
    assert_eq!(name, name.to_ascii_lowercase());
}

/// Every query that the proxy can read must get an error reply that its client recognizes.
fn check_error_replies(query: &[u8], question: &Question) {
    for failure in [Failure::Denied(DnsDenial::Refused), Failure::Server] {
        let reply = failure.reply_to(query).expect("a valid query has a reply");
        assert!(reply.len() <= MAX_PLAIN_MESSAGE_BYTES);
        assert_eq!(reply[..2], query[..2], "the reply has another ID");

        let answer = read_answer(&reply, question).expect("the reply answers the query");
        assert_ne!(answer.code, 0);
    }
}

fn check_answer(answer: &Answer, message: &[u8]) {
    for alias in &answer.aliases {
        check_name(alias);
    }

    // A policy opens these addresses to the pod, so none may be made up.
    for address in &answer.addresses {
        let octets = match address {
            IpAddr::V4(address) => address.octets().to_vec(),
            IpAddr::V6(address) => address.octets().to_vec(),
        };
        assert!(message.windows(octets.len()).any(|bytes| bytes == octets));
    }
}
