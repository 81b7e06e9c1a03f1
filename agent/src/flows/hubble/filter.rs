//! The filters of a request for flows.
//!
//! ```text
//! FlowFilter ─► conditions that must all match    whitelist: any filter, or none is given
//!                                                 blacklist: no filter
//! ```
//!
//! A filter that is unknown, unsupported or invalid is an error. If it were ignored, clients would see flows that they
//! excluded.

mod endpoint;
mod fields;
mod http;
mod label_selector;

use std::fmt::{self, Display};

use landbridge_agent_mesh::NodeRef;
use landbridge_api::hubble::flow::{EventTypeFilter, FlowFilter, TcpFlags};
use landbridge_bpf_maps::{EventKind, TracePoint};
use landbridge_kvstore_schema::Labels;
use prost::Message;
use regex::bytes::{Regex, RegexBuilder};

use self::label_selector::LabelSelector;
use super::interfaces::interface_index;
use super::message::{
    self, LAYER_7, direction, dns, event_type, ip_version, layer7_name, packet, tcp_flags, uuid,
    verdict,
};
use crate::flows::flow::{ARRIVALS, Flow, ICMP, ICMP6, SCTP, TCP, UDP, Verdict};

const IGMP: u8 = 2;
const VRRP: u8 = 112;

/// Limits on the filters and filter values in a request. Each may be evaluated for every flow.
const MAX_FILTERS: usize = 64;
const MAX_VALUES: usize = 512;
const MAX_REGEX_BYTES: usize = 256 << 10;

type Condition = Box<dyn Fn(&Flow) -> bool + Send + Sync>;

/// Selects the flows that a client gets.
pub(super) struct Filters {
    whitelist: Vec<Vec<Condition>>,
    blacklist: Vec<Vec<Condition>>,
}

/// Why a filter cannot be used.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum InvalidFilter {
    #[error(
        "this agent does not know the filter with field number {0}: use an older client, or a newer agent"
    )]
    Unknown(u32),
    #[error("flows of this agent have no {0}: remove this filter")]
    Unsupported(&'static str),
    #[error("invalid {what} {value:?} in a filter: {reason}")]
    Value {
        what: &'static str,
        value: String,
        reason: String,
    },
    #[error(
        "Landbridge does not support CEL expressions (--cel-expression): use the other filters, or filter the JSON output with jq"
    )]
    CelExpression,
    #[error("a filter is not a valid message")]
    Malformed,
    #[error(
        "the request has more than {MAX_FILTERS} filters or {MAX_VALUES} values in them: use fewer"
    )]
    TooMany,
}

impl InvalidFilter {
    fn value(what: &'static str, value: &str, reason: impl Display) -> Self {
        Self::Value {
            what,
            value: value.to_owned(),
            reason: reason.to_string(),
        }
    }
}

impl Filters {
    /// Parses encoded filters for the local `node`. `has_arrivals` says whether the flows include
    /// traces of arriving packets.
    ///
    /// # Errors
    /// If a filter is malformed or unknown, or asks for something that no flow has, or if there are too many.
    pub(super) fn parse(
        whitelist: &[Vec<u8>],
        blacklist: &[Vec<u8>],
        node: &NodeRef,
        node_labels: &Labels,
        has_arrivals: bool,
    ) -> Result<Self, InvalidFilter> {
        let values = whitelist
            .iter()
            .chain(blacklist)
            .map(|encoded| fields::check(encoded));
        if values.sum::<Result<usize, _>>()? > MAX_VALUES
            || whitelist.len() + blacklist.len() > MAX_FILTERS
        {
            return Err(InvalidFilter::TooMany);
        }

        let parse = |encoded: &Vec<u8>, is_whitelist: bool| {
            let filter = FlowFilter::decode(&encoded[..]).map_err(|_| InvalidFilter::Malformed)?;
            // An unsupported event type is only an error if a whitelist filter has no other type.
            // Clients also list such types among others or exclude them, which works as expected.
            let missing = filter
                .event_type
                .iter()
                .map(|type_filter| missing_type(*type_filter, has_arrivals))
                .collect::<Option<Vec<_>>>();
            if is_whitelist && let Some([missing, ..]) = missing.as_deref() {
                return Err(InvalidFilter::Unsupported(missing));
            }
            conditions(filter, node, node_labels)
        };

        Ok(Self {
            whitelist: whitelist
                .iter()
                .map(|filter| parse(filter, true))
                .collect::<Result<_, _>>()?,
            blacklist: blacklist
                .iter()
                .map(|filter| parse(filter, false))
                .collect::<Result<_, _>>()?,
        })
    }

    pub(super) fn matches(&self, flow: &Flow) -> bool {
        let matches = |filter: &Vec<Condition>| filter.iter().all(|condition| condition(flow));
        (self.whitelist.is_empty() || self.whitelist.iter().any(matches))
            && !self.blacklist.iter().any(matches)
    }
}

/// Whether an encoded filter needs the labels of this node.
pub(super) fn needs_node_labels(filter: &[u8]) -> bool {
    FlowFilter::decode(filter).is_ok_and(|filter| !filter.node_labels.is_empty())
}

impl fmt::Debug for Filters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Filters").finish_non_exhaustive()
    }
}

fn conditions(
    filter: FlowFilter,
    node: &NodeRef,
    node_labels: &Labels,
) -> Result<Vec<Condition>, InvalidFilter> {
    let mut conditions = endpoint::conditions(&filter)?;
    conditions.extend(http::conditions(&filter)?);

    // Adds a condition unless the filter has no values for it.
    let mut add = |is_used: bool, condition: Condition| {
        if is_used {
            conditions.push(condition);
        }
    };
    let FlowFilter {
        event_type: types,
        tcp_flags: flags,
        node_name,
        protocol,
        ..
    } = filter;

    let matches_local_node = node_name
        .iter()
        .map(|pattern| matches_node(pattern, node))
        .collect::<Result<Vec<_>, _>>()?;
    let matches_local_node = matches_local_node.contains(&true);
    add(!node_name.is_empty(), Box::new(move |_| matches_local_node));

    let selectors = filter
        .node_labels
        .iter()
        .map(|text| LabelSelector::parse(text))
        .collect::<Result<Vec<_>, _>>()?;
    let is_selected = selectors
        .iter()
        .any(|selector| selector.matches(|| node_labels.iter()));
    add(!selectors.is_empty(), Box::new(move |_| is_selected));

    let protocols = protocol
        .iter()
        .map(|name| protocol_numbers(name))
        .collect::<Result<Vec<_>, _>>()?
        .concat();
    let names = protocol.clone();
    let has_name = move |flow: &Flow| {
        layer7_name(flow).is_some_and(|layer7_protocol| {
            names
                .iter()
                .any(|name| layer7_protocol.eq_ignore_ascii_case(name))
        })
    };
    add(
        !protocol.is_empty(),
        Box::new(move |flow| protocols.contains(&flow.protocol) || has_name(flow)),
    );

    let queries = regexes(&filter.dns_query)?;
    add(
        !queries.is_empty(),
        Box::new(move |flow| {
            let name = dns(flow).map(|event| format!("{}.", event.question.name));
            name.is_some_and(|name| queries.iter().any(|query| query.is_match(name.as_bytes())))
        }),
    );

    let interfaces: Vec<Option<u32>> = filter.interface.iter().map(interface_index).collect();
    add(
        !interfaces.is_empty(),
        Box::new(move |flow| {
            packet(flow).is_some_and(|packet| interfaces.contains(&Some(packet.interface)))
        }),
    );

    add(
        !types.is_empty(),
        Box::new(move |flow| types.iter().any(|type_filter| has_type(flow, *type_filter))),
    );
    add(
        !flags.is_empty(),
        Box::new(move |flow| {
            flags
                .iter()
                .any(|required_flags| has_flags(flow, *required_flags))
        }),
    );

    let verdicts = filter.verdict;
    add(
        !verdicts.is_empty(),
        Box::new(move |flow| verdicts.contains(&verdict(flow).into())),
    );

    let directions = filter.traffic_direction;
    add(
        !directions.is_empty(),
        Box::new(move |flow| directions.contains(&direction(flow).into())),
    );

    let versions = filter.ip_version;
    add(
        !versions.is_empty(),
        Box::new(move |flow| versions.contains(&ip_version(flow).into())),
    );

    let replies = filter.reply;
    add(
        !replies.is_empty(),
        Box::new(move |flow| is_reply(flow).is_some_and(|reply| replies.contains(&reply))),
    );

    let reasons = filter.drop_reason_desc;
    add(
        !reasons.is_empty(),
        Box::new(move |flow| {
            flow.denial()
                .is_some_and(|reason| reasons.contains(&reason.0.into()))
        }),
    );

    let uuids = filter.uuid;
    add(
        !uuids.is_empty(),
        Box::new(move |flow| uuids.contains(&uuid(flow))),
    );

    let encrypted = filter.encrypted;
    add(
        !encrypted.is_empty(),
        Box::new(move |flow| encrypted.contains(&flow.is_encrypted())),
    );

    Ok(conditions)
}

fn regexes(texts: &[String]) -> Result<Vec<Regex>, InvalidFilter> {
    let compiled = texts.iter().map(|text| {
        let expression = RegexBuilder::new(text)
            .unicode(false)
            .size_limit(MAX_REGEX_BYTES)
            .dfa_size_limit(MAX_REGEX_BYTES)
            .build();
        expression.map_err(|error| InvalidFilter::value("regular expression", text, error))
    });
    compiled.collect()
}

/// Returns whether a flow is a reply. As in Cilium, a dropped packet of unknown direction is not.
fn is_reply(flow: &Flow) -> Option<bool> {
    message::is_reply(flow).or((flow.verdict == Verdict::Dropped).then_some(false))
}

/// Describes the requested event type if the ring never contains it, and otherwise returns `None`.
fn missing_type(type_filter: EventTypeFilter, has_arrivals: bool) -> Option<&'static str> {
    let is_arrival =
        |point: TracePoint| type_filter.match_sub_type && point as i32 == type_filter.sub_type;
    match EventKind::ALL
        .into_iter()
        .find(|kind| *kind as i32 == type_filter.r#type)
    {
        Some(EventKind::Trace) if !has_arrivals && ARRIVALS.into_iter().any(is_arrival) => {
            Some("traces of arriving packets (`landbridge-agent monitor --arrivals` shows them)")
        }
        None if ![0, LAYER_7].contains(&type_filter.r#type) => {
            Some("other types than drop, trace, policy-verdict, trace-sock and l7")
        }
        _ => None,
    }
}

fn has_type(flow: &Flow, type_filter: EventTypeFilter) -> bool {
    let flow_type = event_type(flow);
    (type_filter.r#type == 0 || type_filter.r#type == flow_type.r#type)
        && (!type_filter.match_sub_type || type_filter.sub_type == flow_type.sub_type)
}

/// Whether a packet has all flags of the filter.
fn has_flags(flow: &Flow, required_flags: TcpFlags) -> bool {
    let (TCP, Some(packet)) = (flow.protocol, packet(flow)) else {
        return false;
    };
    let packet_flags = tcp_flags(packet.tcp_flags);
    let pairs = [
        (required_flags.fin, packet_flags.fin),
        (required_flags.syn, packet_flags.syn),
        (required_flags.rst, packet_flags.rst),
        (required_flags.psh, packet_flags.psh),
        (required_flags.ack, packet_flags.ack),
        (required_flags.urg, packet_flags.urg),
        (required_flags.ece, packet_flags.ece),
        (required_flags.cwr, packet_flags.cwr),
        (required_flags.ns, packet_flags.ns),
    ];
    pairs
        .into_iter()
        .all(|(is_required, is_set)| is_set || !is_required)
}

fn protocol_numbers(name: &str) -> Result<Vec<u8>, InvalidFilter> {
    Ok(match name.to_lowercase().as_str() {
        "tcp" => vec![TCP],
        "udp" => vec![UDP],
        "sctp" => vec![SCTP],
        "icmp" => vec![ICMP, ICMP6],
        "icmpv4" => vec![ICMP],
        "icmpv6" => vec![ICMP6],
        "igmp" => vec![IGMP],
        "vrrp" => vec![VRRP],
        "dns" | "http" | "kafka" => Vec::new(),
        _ => {
            let reason = "use tcp, udp, sctp, icmp, icmpv4, icmpv6, igmp, vrrp, dns, http or kafka";
            return Err(InvalidFilter::value("protocol", name, reason));
        }
    })
}

/// Returns whether a node matches a pattern such as `paris/node-1`. `*` matches any text, and an
/// omitted cluster or node matches any name.
fn matches_node(pattern: &str, node: &NodeRef) -> Result<bool, InvalidFilter> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || b"-._*/".contains(&byte);
    if pattern.is_empty() || !pattern.bytes().all(is_name) || pattern.matches('/').count() > 1 {
        return Err(InvalidFilter::value(
            "node name",
            pattern,
            "use CLUSTER/NODE, with * for any text",
        ));
    }
    let pattern = pattern.to_lowercase();
    let (cluster, name) = pattern.split_once('/').unwrap_or(("", &pattern));
    let matches = |pattern: &str, name: &str| pattern.is_empty() || matches_glob(pattern, name);
    Ok(matches(cluster, node.cluster.as_str()) && matches(name, node.node.as_str()))
}

fn matches_glob(pattern: &str, text: &str) -> bool {
    let Some((begin, rest)) = pattern.split_once('*') else {
        return pattern == text;
    };
    let Some(text) = text.strip_prefix(begin) else {
        return false;
    };

    // Matching each literal as early as possible leaves the most text for the remaining literals.
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let remainder = middle.split('*').try_fold(text, |text, part| {
        text.split_once(part).map(|(_, rest)| rest)
    });
    remainder.is_some_and(|rest| rest.ends_with(end))
}

#[cfg(test)]
mod tests;
