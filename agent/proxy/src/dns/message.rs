//! Parses DNS queries and answers, and builds error replies (RFC 1035). This module does no
//! I/O.

use std::fmt::Write as _;
use std::net::IpAddr;

use domain::base::iana::{Class, ExtendedErrorCode, Opcode, Rcode};
use domain::base::{Message, MessageBuilder, ParsedName, Rtype};
use domain::rdata::{A, Aaaa, Cname};
use landbridge_kvstore_schema::DnsPattern;
use landbridge_proxy_contract::control::DnsDenial;
use landbridge_proxy_contract::dns::{Answer, Question};

/// No addresses are learned from a CNAME chain longer than this. BIND follows 11 aliases.
const MAX_ALIASES: usize = 16;
/// The upper limit for DNS TTLs, in seconds. It matches the longest time that resolvers cache a
/// record (Unbound's `cache-max-ttl`).
const MAX_TTL: u32 = 86_400;
/// Maximum number of distinct record types that are reported for an answer.
const MAX_TYPES: usize = 8;
/// The UDP payload size, in bytes, that the proxy advertises through EDNS when it denies a query.
const EDNS_PAYLOAD_SIZE: u16 = 1232;

/// An error reply that the proxy generates itself.
#[derive(Clone, Copy, Debug)]
pub(super) enum Failure {
    Denied(DnsDenial),
    Server,
}

type Name<'a> = ParsedName<&'a [u8]>;

/// Parses a query. Returns `None` unless the message is a query with exactly one question.
pub(super) fn read_query(message: &[u8]) -> Option<Question> {
    let message = Message::from_slice(message)
        .ok()
        .filter(|message| !message.header().qr())?;
    question_of(message)
}

fn question_of(message: &Message<[u8]>) -> Option<Question> {
    let question = message.sole_question().ok()?;
    let is_lookup = message.header().opcode() == Opcode::QUERY;
    Some(Question {
        name: text(question.qname()),
        record_type: question.qtype().to_int(),
        is_lookup,
    })
}

/// Parses an answer. Returns `None` if the message does not answer `question`. An answer with
/// malformed records yields no addresses.
pub(super) fn read_answer(message: &[u8], question: &Question) -> Option<Answer> {
    let message = Message::from_slice(message)
        .ok()
        .filter(|message| message.header().qr())?;
    let empty = Answer {
        code: message.header().rcode().to_int(),
        ..Answer::default()
    };

    // Accept an error without a question section, because some DNS servers omit the
    // question when they refuse a query.
    if message.is_error() && message.header_counts().qdcount() == 0 {
        return Some(empty);
    }
    if question_of(message)? != *question {
        return None;
    }

    if message.no_error() && question.is_lookup {
        Some(read_records(message).unwrap_or(empty))
    } else {
        Some(empty)
    }
}

/// Follows the CNAME chain from the queried name and collects the addresses at its end. The TTL
/// of the result is the lowest TTL along the chain. Returns `None` if a record is malformed or
/// the chain is too long.
fn read_records(message: &Message<[u8]>) -> Option<Answer> {
    let mut answer = Answer {
        ttl: MAX_TTL,
        ..Answer::default()
    };
    let mut aliases = Vec::new();
    let mut addresses = Vec::new();

    for record in message.answer().ok()? {
        let record = record.ok()?;
        let kind = record.rtype();
        if !answer.record_types.contains(&kind.to_int()) && answer.record_types.len() < MAX_TYPES {
            answer.record_types.push(kind.to_int());
        }

        let owner = record.owner();
        let ttl = record.ttl();
        match kind {
            _ if record.class() != Class::IN => {}
            Rtype::CNAME => {
                let cname = record.into_record::<Cname<Name<'_>>>().ok()??.into_data();
                aliases.push((owner, ttl, cname.into_cname()));
            }
            Rtype::A => {
                let address = record.into_record::<A>().ok()??.data().addr();
                addresses.push((owner, ttl, IpAddr::from(address)));
            }
            Rtype::AAAA => {
                let address = record.into_record::<Aaaa>().ok()??.data().addr();
                addresses.push((owner, ttl, IpAddr::from(address)));
            }
            _ => {}
        }
    }

    // Search all CNAME records for each link of the chain, because they may appear in any
    // order.
    let mut name = message.first_question()?.into_qname();
    while let Some((_, ttl, target)) = aliases.iter().find(|(owner, ..)| *owner == name) {
        if answer.aliases.len() == MAX_ALIASES {
            return None;
        }
        name = *target;
        answer.aliases.push(text(target));
        answer.ttl = answer.ttl.min(ttl.as_secs());
    }

    for (_, ttl, address) in addresses.into_iter().filter(|(owner, ..)| *owner == name) {
        answer.addresses.push(address);
        answer.ttl = answer.ttl.min(ttl.as_secs());
    }
    if answer.addresses.is_empty() && answer.aliases.is_empty() {
        answer.ttl = 0;
    }
    Some(answer)
}

impl Failure {
    /// Builds the error reply, with the same ID and question as `message`.
    pub(super) fn reply_to(self, message: &[u8]) -> Option<Vec<u8>> {
        let message = Message::from_slice(message).ok()?;
        let code = match self {
            Self::Denied(DnsDenial::Nxdomain) => Rcode::NXDOMAIN,
            Self::Denied(DnsDenial::Refused) => Rcode::REFUSED,
            Self::Server => Rcode::SERVFAIL,
        };

        let mut reply = MessageBuilder::new_vec()
            .start_answer(message, code)
            .ok()?
            .additional();
        reply.header_mut().set_ra(true);

        if message.opt().is_some() && matches!(self, Self::Denied(_)) {
            // Add an Extended DNS Error (RFC 8914), which `dig` shows to the user.
            let blocked = reply.opt(|options| {
                options.set_udp_payload_size(EDNS_PAYLOAD_SIZE);
                options
                    .extended_error::<&[u8]>(ExtendedErrorCode::BLOCKED, None)
                    .or(Ok(()))
            });
            blocked.ok()?;
        }
        Some(reply.finish())
    }
}

/// Returns the ID field of a message that has already been parsed.
pub(super) fn id(message: &mut [u8]) -> Option<&mut [u8; 2]> {
    message.first_chunk_mut()
}

/// Formats a domain name as described at [`Question::name`].
fn text(name: &Name<'_>) -> String {
    let mut text = String::with_capacity(64);
    for label in name.iter().filter(|label| !label.is_root()) {
        if !text.is_empty() {
            text.push('.');
        }
        for byte in label.as_slice() {
            if DnsPattern::is_plain(*byte) {
                text.push(byte.to_ascii_lowercase().into());
            } else {
                let _ = write!(text, "\\{byte:03}");
            }
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use domain::base::Name;
    use proptest::prelude::*;

    use super::*;

    fn name(text: &str) -> Name<Vec<u8>> {
        text.parse().unwrap()
    }

    fn query(text: &str) -> Vec<u8> {
        let mut query = MessageBuilder::new_vec().question();
        query.push((name(text), Rtype::A)).unwrap();
        let mut query = query.additional();
        query.opt(|_| Ok(())).unwrap();
        query.finish()
    }

    /// Records are an owner, a TTL, and an address or an alias.
    fn answer(to: &str, records: &[(&str, u32, &str)]) -> Vec<u8> {
        let query = query(to);
        let mut answer = MessageBuilder::new_vec()
            .start_answer(Message::from_slice(&query).unwrap(), Rcode::NOERROR)
            .unwrap();
        for (owner, ttl, data) in records {
            match data.parse() {
                Ok(address) => answer.push((name(owner), *ttl, A::new(address))).unwrap(),
                Err(_) => answer
                    .push((name(owner), *ttl, Cname::new(name(data))))
                    .unwrap(),
            }
        }
        answer.finish()
    }

    fn read(message: &[u8]) -> Option<Answer> {
        read_answer(message, &read_query(&query("X.io")).unwrap())
    }

    const CHAIN: [(&str, u32, &str); 4] = [
        ("c.net", 60, "192.0.2.1"),
        ("other.io", 1, "192.0.2.2"),
        ("b.net", 90, "C.net"),
        ("x.io", 20, "b.net"),
    ];

    #[test]
    fn only_addresses_at_the_end_of_the_chain_count() {
        let found = read(&answer("x.io", &CHAIN)).unwrap();
        assert_eq!(
            (found.addresses, found.aliases.join(" "), found.ttl),
            (vec![[192, 0, 2, 1].into()], "b.net c.net".into(), 20)
        );
        assert_eq!(read(&answer("other.io", &CHAIN)), None);
        assert_eq!(read(&query("x.io")), None);
        let circle = answer(
            "x.io",
            &[
                ("x.io", 1, "b.net"),
                ("b.net", 1, "x.io"),
                ("b.net", 1, "192.0.2.1"),
            ],
        );
        assert_eq!(read(&circle), Some(Answer::default()));
        let whole = answer(
            "x.io",
            &[("x.io", 1, "192.0.2.1"), ("x.io", 1, "192.0.2.2")],
        );
        assert_eq!(read(&whole[..whole.len() - 1]), Some(Answer::default()));
    }

    #[test]
    fn a_dot_within_a_label_separates_nothing() {
        assert_eq!(read_query(&query("a\\.x.IO")).unwrap().name, "a\\046x.io");
    }

    #[test]
    fn a_denial_says_why() {
        let denial = Failure::Denied(DnsDenial::Nxdomain)
            .reply_to(&query("x.io"))
            .unwrap();
        assert_eq!(read(&denial).unwrap().code, 3);
        let options = Message::from_slice(&denial).unwrap().opt().unwrap();
        assert_eq!(
            options.opt().extended_error().unwrap().code(),
            ExtendedErrorCode::BLOCKED
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(5000))]

        #[test]
        fn damaged_messages_are_read_without_a_panic(changes: Vec<(u8, u8)>, cut in 0..400_usize, count in 0..4_usize) {
            for mut message in [query("x.io"), answer("x.io", &CHAIN)] {
                let len = message.len();
                for (at, byte) in changes.iter().take(count) {
                    message[usize::from(*at) % len] = *byte;
                }
                message.truncate(cut);
                let _ = (read_query(&message), Failure::Denied(DnsDenial::Refused).reply_to(&message));
                prop_assert!(read(&message).is_none_or(|answer| answer.addresses.len() <= 2 && answer.ttl <= MAX_TTL));
            }
        }
    }
}
