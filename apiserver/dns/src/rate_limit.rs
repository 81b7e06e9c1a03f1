//! Limits the rate of similar UDP responses to one network, so that forged queries cannot use the server
//! to flood a third party. This is known as response rate limiting.

use std::hash::{BuildHasher, Hash};
use std::net::IpAddr;
use std::time::Duration;

use landbridge_kvstore_schema::IpPrefix;

/// The responses per second for one name to one network. With a TTL of 5 s, that serves 500 resolvers.
const RESPONSES_PER_SECOND: u32 = 100;
/// The number of counters. Networks whose hashes collide share one.
const COUNTERS: usize = 1 << 16;
/// One in this many limited queries gets a truncated response, so that a real resolver retries over TCP.
const TRUNCATION_RATIO: u32 = 2;

pub struct RateLimiter<S> {
    /// The hash keys have to be secret. Otherwise, an attacker could choose queries that share a resolver's
    /// counter, and so get that resolver limited.
    hasher: S,
    counters: Box<[Counter]>,
}

#[derive(Clone, Copy, Default)]
struct Counter {
    second: u64,
    responses: u32,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Allowance {
    Respond,
    Truncate,
    Drop,
}

impl<S: BuildHasher> RateLimiter<S> {
    pub fn new(hasher: S) -> Self {
        Self {
            hasher,
            counters: vec![Counter::default(); COUNTERS].into(),
        }
    }

    /// Counts a response of this [class](crate::Reply::class). `now` is the time since any fixed moment.
    pub fn check(&mut self, client: IpAddr, class: impl Hash, now: Duration) -> Allowance {
        let hash = self.hasher.hash_one((network_of(client), class));
        let index = usize::try_from(hash % COUNTERS as u64).unwrap_or_default();

        let counter = &mut self.counters[index];
        if counter.second != now.as_secs() {
            *counter = Counter {
                second: now.as_secs(),
                responses: 0,
            };
        }
        counter.responses = counter.responses.saturating_add(1);

        if counter.responses <= RESPONSES_PER_SECOND {
            Allowance::Respond
        } else if counter.responses.is_multiple_of(TRUNCATION_RATIO) {
            Allowance::Truncate
        } else {
            Allowance::Drop
        }
    }
}

/// Returns the first address of the /24 or /56 network of a client. BIND uses the same sizes.
pub fn network_of(client: IpAddr) -> IpAddr {
    let client = client.to_canonical();
    let length = if client.is_ipv4() { 24 } else { 56 };
    IpPrefix::containing(client, length).map_or(client, |prefix| prefix.network())
}
