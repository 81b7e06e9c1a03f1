//! The DNS queries, answers and resolved addresses that the proxy reports to the agent.

use std::net::{IpAddr, SocketAddr};
use std::time::SystemTime;

use domain::base::Rtype;
use landbridge_bpf_maps::NameKey;
use serde::{Deserialize, Serialize};

use crate::Verdict;

/// The standard DNS port, on which the proxy always listens.
pub const PORT: u16 = 53;

/// A DNS query or answer that the proxy has seen.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct DnsEvent {
    pub time: SystemTime,
    pub client: SocketAddr,
    pub server: SocketAddr,
    pub is_tcp: bool,
    pub verdict: Verdict,
    pub question: Question,
    pub answer: Option<Answer>,
}

/// The DNS queries and answers that the proxy has recorded since the agent last polled it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DnsEvents {
    pub events: Vec<DnsEvent>,
    /// The number of events that were dropped because the buffer was full.
    pub lost: u64,
}

/// The question section of a DNS query, which contains exactly one question.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Question {
    /// The queried name in lower case, without the final dot. Unusual bytes are written as `\DDD`.
    pub name: String,
    /// The numeric record type that is queried (QTYPE).
    pub record_type: u16,
    /// Whether this is a standard query. Other operations, such as updates, need a rule that allows
    /// all names.
    pub is_lookup: bool,
}

/// The parts of a DNS answer that concern the queried name.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct Answer {
    /// The DNS response code (RCODE), which is 0 for success.
    pub code: u8,
    /// The IP addresses that the queried name and its CNAME aliases resolve to.
    pub addresses: Vec<IpAddr>,
    /// The targets of the chain of CNAME records.
    pub aliases: Vec<String>,
    /// The lowest TTL of the address and CNAME records, in seconds.
    pub ttl: u32,
    /// The distinct types of the records in the DNS answer.
    pub record_types: Vec<u16>,
}

/// An IP address that a pod has received in a DNS answer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LearnedAddress {
    /// Identifies the pod that received the DNS answer. See
    /// [`Endpoint::tag`](landbridge_bpf_maps::Endpoint::tag).
    pub tag: u16,
    pub address: IpAddr,
    /// The names that resolved to this address, most recent first.
    pub names: Vec<String>,
    /// When the learned address expires, in the same unit as
    /// [`NameEntry::expires_at`](landbridge_bpf_maps::NameEntry::expires_at). Traffic to the
    /// address does not extend this time.
    pub expires_at: u32,
}

impl Question {
    /// Returns the name of a DNS record type, such as `AAAA`.
    pub fn type_name(record_type: u16) -> String {
        Rtype::from_int(record_type).to_string()
    }
}

impl LearnedAddress {
    /// Returns the key of this address in the `NAMED_ADDRESSES` map, which holds the addresses that
    /// DNS policies allow each pod to reach.
    pub fn key(&self) -> NameKey {
        NameKey {
            address: self.address.into(),
            endpoint_tag: self.tag.into(),
        }
    }
}
