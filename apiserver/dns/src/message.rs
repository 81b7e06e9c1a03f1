//! Reads a query, and writes its response (RFC 1035, with EDNS from RFC 6891).

use std::net::IpAddr;

use domain::base::iana::{Class, Opcode, OptRcode, Rcode};
use domain::base::message_builder::{AnswerBuilder, PushError};
use domain::base::{
    Message, MessageBuilder, Name, ParsedName, Question, Rtype, Serial, StaticCompressor, Ttl,
};
use domain::rdata::{A, Aaaa, Cname, Ns, Soa};
use landbridge_kvstore_schema::HostName;

use crate::Zone;
use crate::zone::{Choice, Found, choose};

/// The size of a UDP response to a resolver without EDNS.
const PLAIN_UDP_BYTES: u16 = 512;
/// The largest UDP response, which needs no fragments on any IPv6 path.
const EDNS_UDP_BYTES: u16 = 1232;
/// The TTL of the records that change only with the settings.
const DELEGATION_TTL: Ttl = Ttl::from_secs(300);

type Builder = AnswerBuilder<StaticCompressor<Vec<u8>>>;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transport {
    Udp,
    Tcp,
}

/// The kind of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Verdict {
    /// The name exists, although it may have no record of the requested type.
    Answered,
    NoSuchName,
    /// The query is for another zone or class, or asks for a zone transfer.
    Refused,
    Malformed,
    NotImplemented,
    BadVersion,
}

/// A message that deserves a response.
pub struct Query<'a> {
    message: &'a Message<[u8]>,
    /// `None` unless the message has exactly one question.
    question: Option<Question<ParsedName<&'a [u8]>>>,
}

/// A query that has been looked up in a zone, but has no bytes yet.
pub struct Reply<'a> {
    query: Query<'a>,
    zone: &'a Zone,
    name: String,
    found: Found<'a>,
    pub verdict: Verdict,
}

impl<'a> Query<'a> {
    /// Returns `None` for a response and for a message without a whole header. Answering those could
    /// start a loop with another server.
    pub fn read(bytes: &'a [u8]) -> Option<Self> {
        let message = Message::from_slice(bytes).ok()?;
        if message.header().qr() {
            return None;
        }

        Some(Self {
            message,
            question: message.sole_question().ok(),
        })
    }

    pub fn look_up(self, zone: &'a Zone) -> Reply<'a> {
        let name = self
            .question
            .as_ref()
            .map_or_default(|question| text_of(question.qname()));

        let (verdict, found) = match self.refusal(zone, &name) {
            Some(verdict) => (verdict, Found::Nothing),
            None => match zone.find(&name) {
                Found::Nothing => (Verdict::NoSuchName, Found::Nothing),
                found => (Verdict::Answered, found),
            },
        };
        Reply {
            query: self,
            zone,
            name,
            found,
            verdict,
        }
    }

    fn refusal(&self, zone: &Zone, name: &str) -> Option<Verdict> {
        if self.message.header().opcode() != Opcode::QUERY {
            return Some(Verdict::NotImplemented);
        }
        let Some(question) = &self.question else {
            return Some(Verdict::Malformed);
        };
        if self.message.opt().is_some_and(|opt| opt.version() != 0) {
            return Some(Verdict::BadVersion);
        }

        let is_transfer = matches!(question.qtype(), Rtype::AXFR | Rtype::IXFR);
        let is_ours = question.qclass() == Class::IN && zone.settings.contains(name);
        (is_transfer || !is_ours).then_some(Verdict::Refused)
    }

    fn max_response_len(&self, transport: Transport) -> usize {
        let offered = self.message.opt().map(|opt| opt.udp_payload_size());
        let max_len = match transport {
            Transport::Udp => offered
                .unwrap_or_default()
                .clamp(PLAIN_UDP_BYTES, EDNS_UDP_BYTES),
            Transport::Tcp => u16::MAX,
        };
        max_len.into()
    }
}

impl Reply<'_> {
    /// Returns what similar responses have in common, for the rate limit. All names below a wildcard
    /// count as one, and so do all names that do not exist.
    pub fn class(&self) -> (Verdict, Option<&HostName>) {
        match self.found {
            Found::Clusters { pattern, .. } => (self.verdict, Some(pattern)),
            Found::NameServer(_) | Found::Branch | Found::Nothing => (self.verdict, None),
        }
    }

    /// Returns the response. `random` draws among clusters with different shares.
    pub fn encode(&self, transport: Transport, random: u32) -> Vec<u8> {
        let max_len = self.query.max_response_len(transport);

        let complete = self.encode_records(random).ok();
        complete
            .filter(|bytes| bytes.len() <= max_len)
            .unwrap_or_else(|| self.encode_truncated())
    }

    /// Returns a response without records, which makes a resolver ask again over TCP.
    #[expect(
        clippy::missing_panics_doc,
        reason = "the response is far below the limit"
    )]
    pub fn encode_truncated(&self) -> Vec<u8> {
        let encode = || {
            let mut builder = self.begin()?;
            builder.header_mut().set_tc(true);
            self.finish(builder, false)
        };
        encode().expect("a header, a question and an OPT record fit into a message")
    }

    fn encode_records(&self, random: u32) -> Result<Vec<u8>, PushError> {
        let mut builder = self.begin()?;
        if let Some(question) = &self.query.question
            && self.verdict == Verdict::Answered
        {
            self.push_answers(&mut builder, question, random)?;
        }

        // The SOA record tells resolvers how long to cache that there is no record (RFC 2308).
        let is_negative = self.is_authoritative() && builder.counts().ancount() == 0;
        self.finish(builder, is_negative)
    }

    const fn is_authoritative(&self) -> bool {
        matches!(self.verdict, Verdict::Answered | Verdict::NoSuchName)
    }

    fn begin(&self) -> Result<Builder, PushError> {
        let Ok(mut builder) = MessageBuilder::from_target(StaticCompressor::new(Vec::new()));
        let query_header = self.query.message.header();

        let header = builder.header_mut();
        header.set_id(query_header.id());
        header.set_qr(true);
        header.set_opcode(query_header.opcode());
        header.set_rd(query_header.rd());
        header.set_aa(self.is_authoritative());
        header.set_rcode(match self.verdict {
            Verdict::Answered | Verdict::BadVersion => Rcode::NOERROR,
            Verdict::NoSuchName => Rcode::NXDOMAIN,
            Verdict::Refused => Rcode::REFUSED,
            Verdict::Malformed => Rcode::FORMERR,
            Verdict::NotImplemented => Rcode::NOTIMP,
        });

        // The question keeps its case, which some resolvers vary to detect forged responses.
        let mut builder = builder.question();
        if let Some(question) = &self.query.question {
            builder.push(question)?;
        }
        Ok(builder.answer())
    }

    fn push_answers(
        &self,
        builder: &mut Builder,
        question: &Question<ParsedName<&[u8]>>,
        random: u32,
    ) -> Result<(), PushError> {
        let settings = &self.zone.settings;
        let owner = question.qname();
        let ttl = Ttl::from_secs(settings.ttl_seconds);
        let is_apex = self.name == settings.apex.as_str();

        // ANY gets only one type, so that it is useless for amplification (RFC 8482).
        let is_ipv4 = match question.qtype() {
            Rtype::SOA | Rtype::ANY if is_apex => return builder.push((owner, ttl, self.soa())),
            Rtype::NS if is_apex => {
                let mut servers = settings.name_servers.iter();
                return servers.try_for_each(|server| {
                    builder.push((owner, DELEGATION_TTL, Ns::new(wire_name(&server.name))))
                });
            }
            Rtype::A | Rtype::ANY => Some(true),
            Rtype::AAAA => Some(false),
            _ => None,
        };

        let (choice, ttl) = match self.found {
            Found::Clusters { candidates, .. } => {
                (choose(candidates, is_ipv4.unwrap_or(true), random), ttl)
            }
            Found::NameServer(server) => {
                (Choice::Addresses(server.addresses.clone()), DELEGATION_TTL)
            }
            Found::Branch | Found::Nothing => return Ok(()),
        };

        match choice {
            Choice::Alias(alias) => builder.push((owner, ttl, Cname::new(wire_name(alias)))),
            Choice::Addresses(addresses) => addresses
                .into_iter()
                .filter(|address| Some(address.is_ipv4()) == is_ipv4)
                .try_for_each(|address| match address {
                    IpAddr::V4(ipv4) => builder.push((owner, ttl, A::new(ipv4))),
                    IpAddr::V6(ipv6) => builder.push((owner, ttl, Aaaa::new(ipv6))),
                }),
        }
    }

    fn finish(&self, builder: Builder, has_soa: bool) -> Result<Vec<u8>, PushError> {
        let settings = &self.zone.settings;

        let mut builder = builder.authority();
        if has_soa {
            let ttl = Ttl::from_secs(settings.ttl_seconds);
            builder.push((wire_name(&settings.apex), ttl, self.soa()))?;
        }

        let mut builder = builder.additional();
        if self.query.message.opt().is_some() {
            builder.opt(|opt| {
                opt.set_udp_payload_size(EDNS_UDP_BYTES);
                if self.verdict == Verdict::BadVersion {
                    opt.set_rcode(OptRcode::BADVERS);
                }
                Ok(())
            })?;
        }
        Ok(builder.finish().into_target())
    }

    /// The zone has no secondary servers, so only the last value has a meaning.
    fn soa(&self) -> Soa<Name<Vec<u8>>> {
        let settings = &self.zone.settings;
        Soa::new(
            wire_name(&settings.name_servers[0].name),
            wire_name(&settings.apex),
            Serial(1),
            Ttl::HOUR,
            Ttl::MINUTE,
            Ttl::DAY,
            Ttl::from_secs(settings.ttl_seconds),
        )
    }
}

/// Returns a name in lower case and without a final dot. Bytes that no host name has become `?`, so
/// that a dot or an asterisk inside a label cannot make it look like another name.
fn text_of(name: &ParsedName<&[u8]>) -> String {
    let label_text = |label: &[u8]| -> String {
        let to_char = |byte: &u8| match byte {
            b'-' | b'0'..=b'9' | b'a'..=b'z' | b'A'..=b'Z' => char::from(byte.to_ascii_lowercase()),
            _ => '?',
        };
        label.iter().map(to_char).collect()
    };

    let labels: Vec<_> = name
        .iter()
        .filter(|label| !label.is_root())
        .map(|label| label_text(label.as_slice()))
        .collect();
    labels.join(".")
}

fn wire_name(name: &HostName) -> Name<Vec<u8>> {
    let parsed = name.as_str().parse();
    parsed.expect("a host name is a valid domain name")
}
