//! Decides whether the policies allow traffic through the proxy. This module does no I/O.
//!
//! [`authorize`] runs when a connection, request or tunnel begins, and again whenever the policies
//! or the identity of the peer change while it is open.

mod http;

use std::fmt::Display;

use landbridge_agent_mesh::RuleList;
use landbridge_kvstore_schema::{DnsPattern, HttpRule};
use landbridge_proxy_contract::Verdict;

pub(crate) use self::http::{
    Defect, Head, UpgradePolicy, is_grpc, remove_hop_by_hop, wants_tunnel,
};
use crate::rules::Access;

/// What the proxy checks against the network policies, such as a whole connection or a single
/// request.
#[derive(Clone, Debug)]
pub(crate) enum Traffic {
    /// A connection that needs no matching L7 rule itself, because each of its requests is
    /// authorized separately.
    Connection,
    /// Traffic in a protocol that the proxy does not parse, so that no L7 rule can match it.
    Opaque,
    /// A TLS connection that is forwarded without decryption. The server name (SNI) is in lower
    /// case.
    Tls {
        server_name: Option<String>,
    },
    Request(Head),
    /// The bytes that follow an accepted protocol upgrade, such as a WebSocket.
    Upgraded(Head),
}

/// Whether the traffic between the two pods is protected by mTLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Security {
    Plain,
    Mtls,
}

#[derive(Debug)]
pub(crate) enum Decision<'a> {
    /// The traffic is allowed. The list holds the L7 rules that matched, and may be empty if the
    /// policy allows the peer all traffic on the port.
    Allow(Vec<MatchedRule<'a>>),
    /// No rule allows the traffic, but it is only reported and not denied, because the pod is in
    /// policy audit mode.
    Audit,
    Deny(Denial),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Denial {
    NoRule,
    MtlsRequired,
    /// The request is denied because it is ambiguous: the server might interpret it differently
    /// than the proxy does.
    Ambiguous(Defect),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct MatchedRule<'a> {
    pub(crate) list: &'a RuleList,
    rule: Rule<'a>,
}

#[derive(Clone, Copy, Debug)]
enum Rule<'a> {
    Http(&'a HttpRule),
    ServerName(&'a DnsPattern),
}

/// Decides whether the L7 rules in `access` allow a connection, request or tunnel. Unencrypted
/// traffic is always denied if a policy requires mTLS.
pub(crate) fn authorize<'a>(
    access: &'a Access,
    security: Security,
    traffic: &'a Traffic,
) -> Decision<'a> {
    // Deny plaintext if mTLS is required. Policy audit mode needs no exception here, because the
    // rule lookup has already waived mTLS for the peers that audit mode exempts.
    if access.requires_mtls && security == Security::Plain {
        return Decision::Deny(Denial::MtlsRequired);
    }

    let matched_rules = match traffic {
        Traffic::Connection => return Decision::Allow(Vec::new()),
        Traffic::Opaque | Traffic::Tls { server_name: None } => Vec::new(),
        Traffic::Tls {
            server_name: Some(name),
        } => rules_for_server_name(access, name),
        Traffic::Request(head) => head.matching_rules(access),
        Traffic::Upgraded(head) => {
            // After a protocol upgrade, such as to WebSocket, the connection stays allowed only
            // while the rules allow both the upgrade request and the new protocol.
            let rules = head.matching_rules(access);
            if head.may_upgrade(UpgradePolicy::of_rules(&rules)) {
                rules
            } else {
                Vec::new()
            }
        }
    };

    match access.verdict(!matched_rules.is_empty()) {
        Verdict::Allowed => Decision::Allow(matched_rules),
        Verdict::Audited => Decision::Audit,
        Verdict::Denied => {
            let defect = match traffic {
                Traffic::Request(head) => head.defect(),
                _ => None,
            };
            Decision::Deny(defect.map_or(Denial::NoRule, Denial::Ambiguous))
        }
    }
}

fn rules_for_server_name<'a>(access: &'a Access, name: &'a str) -> Vec<MatchedRule<'a>> {
    let matches = access.lists.iter().filter_map(|list| {
        Some(MatchedRule {
            list: &list.source,
            rule: Rule::ServerName(list.server_pattern(name)?),
        })
    });
    matches.collect()
}

impl<'a> Decision<'a> {
    pub(crate) const fn verdict(&self) -> Verdict {
        match self {
            Self::Allow(_) => Verdict::Allowed,
            Self::Audit => Verdict::Audited,
            Self::Deny(_) => Verdict::Denied,
        }
    }

    pub(crate) const fn is_denied(&self) -> bool {
        matches!(self, Self::Deny(_))
    }

    pub(crate) fn matched_rules(&self) -> &[MatchedRule<'a>] {
        match self {
            Self::Allow(rules) => rules,
            Self::Audit | Self::Deny(_) => &[],
        }
    }
}

impl<'a> MatchedRule<'a> {
    /// Returns the matched rule as text for the flow log.
    pub(crate) fn text(&self) -> &'a dyn Display {
        match self.rule {
            Rule::Http(rule) => rule,
            Rule::ServerName(pattern) => pattern,
        }
    }

    const fn http(&self) -> Option<&'a HttpRule> {
        match self.rule {
            Rule::Http(rule) => Some(rule),
            Rule::ServerName(_) => None,
        }
    }
}

#[cfg(test)]
mod tests;
