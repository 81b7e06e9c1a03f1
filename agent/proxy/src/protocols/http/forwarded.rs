//! The headers with which proxies name the client of a request.

use std::net::{IpAddr, SocketAddr};

use hyper::header::{HeaderMap, HeaderName, HeaderValue};

use super::filters::{joined, scheme};
use crate::routes::GatewayPort;

/// A request that has passed this many proxies is considered to be in a routing loop.
const MAX_HOPS: usize = 32;
const FORWARDED_FOR: HeaderName = HeaderName::from_static("x-forwarded-for");
const FORWARDED_PROTO: HeaderName = HeaderName::from_static("x-forwarded-proto");
const REAL_IP: HeaderName = HeaderName::from_static("x-real-ip");

/// The origin of a request to a Gateway, as far as trusted proxies vouch for it.
#[derive(Clone, Copy)]
pub(super) struct OriginalClient {
    pub(super) address: IpAddr,
    /// Whether the client has used HTTPS.
    pub(super) is_secure: bool,
}

impl OriginalClient {
    /// Each trusted proxy has appended the address of its own client, so the entries further left may be
    /// forged. A list that is too short has not passed all proxies, and is ignored.
    pub(super) fn of(headers: &HeaderMap, port: &GatewayPort) -> Self {
        let direct = Self {
            address: port.client,
            is_secure: port.secured_by.is_some(),
        };
        let Some(later_hops) = port.trusted_hops().checked_sub(1) else {
            return direct;
        };

        let address = entries(headers, &FORWARDED_FOR)
            .nth_back(later_hops)
            .and_then(parse_address);
        let is_secure = match entries(headers, &FORWARDED_PROTO).next_back() {
            Some(scheme) if scheme.eq_ignore_ascii_case(b"https") => true,
            Some(scheme) if scheme.eq_ignore_ascii_case(b"http") => false,
            _ => direct.is_secure,
        };
        Self {
            address: address.unwrap_or(direct.address),
            is_secure,
        }
    }

    /// Appends the sender to `X-Forwarded-For`, and overwrites `X-Forwarded-Proto`. Behind a proxy, it also
    /// overwrites `X-Real-IP`, so that backends need not count hops.
    pub(super) fn add_headers(self, headers: &mut HeaderMap, port: &GatewayPort) {
        let mut senders = joined(headers, FORWARDED_FOR.as_str(), b",")
            .map_or_default(|earlier| [&earlier, &b","[..]].concat());
        senders.extend(port.client.to_string().bytes());
        if let Ok(senders) = HeaderValue::try_from(senders) {
            headers.insert(FORWARDED_FOR, senders);
        }
        headers.insert(
            FORWARDED_PROTO,
            HeaderValue::from_static(scheme(self.is_secure)),
        );

        let settings = &port.record.frontend;
        if (settings.trusted_hops > 0 || settings.has_proxy_protocol)
            && let Ok(address) = HeaderValue::try_from(self.address.to_string())
        {
            headers.insert(REAL_IP, address);
        }
    }
}

/// Whether `X-Forwarded-For` lists so many proxies that the request must be in a routing loop.
/// Each round of the loop would use another connection.
pub(super) fn is_in_loop(headers: &HeaderMap) -> bool {
    entries(headers, &FORWARDED_FOR).count() >= MAX_HOPS
}

/// Returns the entries of a list, which may be spread over several header lines.
fn entries<'a>(
    headers: &'a HeaderMap,
    name: &HeaderName,
) -> impl DoubleEndedIterator<Item = &'a [u8]> + use<'a> {
    let lines = headers.get_all(name).into_iter();
    lines
        .flat_map(|line| line.as_bytes().split(|byte| *byte == b','))
        .map(<[u8]>::trim_ascii)
}

/// Some load balancers add the client's port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = str::from_utf8(entry).ok()?;
    let with_port = || text.parse().ok().map(|address: SocketAddr| address.ip());

    let address = text.parse().ok().or_else(with_port)?;
    Some(IpAddr::to_canonical(&address))
}
