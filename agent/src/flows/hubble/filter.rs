//! Compiles and evaluates the flow filters in a Hubble `GetFlows` request.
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

/// The compiled filters of a Hubble client. A flow must match the whitelist, unless that is empty,
/// and must not match the blacklist.
pub(super) struct Filters {
    whitelist: Vec<Vec<Condition>>,
    blacklist: Vec<Vec<Condition>>,
}

/// The reason why a Hubble client's flow filter is rejected.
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
    /// Compiles protobuf-encoded flow filters for `node`. `has_arrivals` says whether the node
    /// records trace events for packets that enter the datapath, such as `from-endpoint`.
    ///
    /// # Errors
    /// Fails if a filter is malformed, uses an unknown or unsupported field, or exceeds the limits.
    pub(super) fn parse(
        whitelist: &[Vec<u8>],
        blacklist: &[Vec<u8>],
        node: &NodeRef,
        node_labels: &Labels,
        has_arrivals: bool,
    ) -> Result<Self, InvalidFilter> {
        let mut value_count = 0;
        for encoded_filter in whitelist.iter().chain(blacklist) {
            value_count += fields::check(encoded_filter)?;
        }
        if value_count > MAX_VALUES || whitelist.len() + blacklist.len() > MAX_FILTERS {
            return Err(InvalidFilter::TooMany);
        }

        let decode = |encoded_filter: &[u8]| {
            FlowFilter::decode(encoded_filter).map_err(|_| InvalidFilter::Malformed)
        };
        let mut filters = Self {
            whitelist: Vec::new(),
            blacklist: Vec::new(),
        };
        for encoded_filter in whitelist {
            let filter = decode(encoded_filter)?;
            check_event_types(&filter, has_arrivals)?;
            filters
                .whitelist
                .push(conditions(filter, node, node_labels)?);
        }

        // Unlike a whitelist filter, a blacklist filter is accepted even if none of its event types
        // is ever recorded, because excluding such events is harmless.
        for encoded_filter in blacklist {
            let filter = decode(encoded_filter)?;
            filters
                .blacklist
                .push(conditions(filter, node, node_labels)?);
        }
        Ok(filters)
    }

    pub(super) fn matches(&self, flow: &Flow) -> bool {
        let matches = |filter: &Vec<Condition>| filter.iter().all(|condition| condition(flow));
        (self.whitelist.is_empty() || self.whitelist.iter().any(matches))
            && !self.blacklist.iter().any(matches)
    }
}

/// Returns whether a protobuf-encoded flow filter selects flows by node labels.
pub(super) fn needs_node_labels(filter: &[u8]) -> bool {
    FlowFilter::decode(filter).is_ok_and(|filter| !filter.node_labels.is_empty())
}

impl fmt::Debug for Filters {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Filters").finish_non_exhaustive()
    }
}

/// Rejects a whitelist filter that only asks for event types that never occur. A filter that also
/// lists a supported type is accepted.
fn check_event_types(filter: &FlowFilter, has_arrivals: bool) -> Result<(), InvalidFilter> {
    let missing_types = filter
        .event_type
        .iter()
        .map(|type_filter| missing_type(*type_filter, has_arrivals))
        .collect::<Option<Vec<_>>>();
    match missing_types.as_deref() {
        Some([description, ..]) => Err(InvalidFilter::Unsupported(description)),
        _ => Ok(()),
    }
}

/// Compiles a Hubble filter into conditions, all of which a flow must satisfy to match the filter.
fn conditions(
    filter: FlowFilter,
    node: &NodeRef,
    node_labels: &Labels,
) -> Result<Vec<Condition>, InvalidFilter> {
    let mut conditions = endpoint::conditions(&filter)?;
    conditions.extend(http::conditions(&filter)?);
    conditions.extend(node_conditions(&filter, node, node_labels)?);
    conditions.extend(protocol_conditions(&filter)?);
    conditions.extend(event_conditions(filter));
    Ok(conditions)
}

/// Compiles the filters on node names and node labels. All flows come from the local node, so these
/// filters are evaluated once and become constant conditions.
fn node_conditions(
    filter: &FlowFilter,
    node: &NodeRef,
    node_labels: &Labels,
) -> Result<Vec<Condition>, InvalidFilter> {
    let mut conditions: Vec<Condition> = Vec::new();

    if !filter.node_name.is_empty() {
        let mut matches_name = false;
        for pattern in &filter.node_name {
            matches_name |= matches_node(pattern, node)?;
        }
        conditions.push(Box::new(move |_| matches_name));
    }

    if !filter.node_labels.is_empty() {
        let mut matches_labels = false;
        for selector in &filter.node_labels {
            matches_labels |= LabelSelector::parse(selector)?.matches(|| node_labels.iter());
        }
        conditions.push(Box::new(move |_| matches_labels));
    }
    Ok(conditions)
}

/// Compiles the filters on the L4 or L7 protocol of a flow and on the queried DNS name.
fn protocol_conditions(filter: &FlowFilter) -> Result<Vec<Condition>, InvalidFilter> {
    let mut conditions: Vec<Condition> = Vec::new();

    if !filter.protocol.is_empty() {
        let names = filter.protocol.clone();
        let mut ip_protocols = Vec::new();
        for name in &names {
            ip_protocols.extend(protocol_numbers(name)?);
        }
        conditions.push(Box::new(move |flow| {
            ip_protocols.contains(&flow.protocol)
                || layer7_name(flow).is_some_and(|protocol| {
                    names.iter().any(|name| protocol.eq_ignore_ascii_case(name))
                })
        }));
    }

    let queries = regexes(&filter.dns_query)?;
    if !queries.is_empty() {
        conditions.push(Box::new(move |flow| {
            let name = dns(flow).map(|event| format!("{}.", event.question.name));
            name.is_some_and(|name| queries.iter().any(|query| query.is_match(name.as_bytes())))
        }));
    }
    Ok(conditions)
}

/// Compiles the filter fields that need no parsing, such as verdict and direction. Each non-empty
/// field becomes a condition that a flow satisfies by matching any of the field's values.
fn event_conditions(filter: FlowFilter) -> Vec<Condition> {
    let interfaces: Vec<Option<u32>> = filter.interface.iter().map(interface_index).collect();

    let conditions = [
        field_condition(interfaces, |flow, interfaces| {
            packet(flow).is_some_and(|packet| interfaces.contains(&Some(packet.interface)))
        }),
        field_condition(filter.event_type, |flow, types| {
            types.iter().any(|type_filter| has_type(flow, *type_filter))
        }),
        field_condition(filter.tcp_flags, |flow, flag_sets| {
            flag_sets.iter().any(|flags| has_flags(flow, *flags))
        }),
        field_condition(filter.verdict, |flow, verdicts| {
            verdicts.contains(&verdict(flow).into())
        }),
        field_condition(filter.traffic_direction, |flow, directions| {
            directions.contains(&direction(flow).into())
        }),
        field_condition(filter.ip_version, |flow, versions| {
            versions.contains(&ip_version(flow).into())
        }),
        field_condition(filter.reply, |flow, replies| {
            is_reply(flow).is_some_and(|reply| replies.contains(&reply))
        }),
        field_condition(filter.drop_reason_desc, |flow, reasons| {
            flow.denial()
                .is_some_and(|reason| reasons.contains(&reason.0.into()))
        }),
        field_condition(filter.uuid, |flow, uuids| uuids.contains(&uuid(flow))),
        field_condition(filter.encrypted, |flow, encrypted| {
            encrypted.contains(&flow.is_encrypted())
        }),
    ];
    conditions.into_iter().flatten().collect()
}

/// Builds a condition that tests a flow against the values of one filter field. Returns `None` if
/// the field has no values and therefore restricts nothing.
fn field_condition<T: Send + Sync + 'static>(
    values: Vec<T>,
    matches: impl Fn(&Flow, &[T]) -> bool + Send + Sync + 'static,
) -> Option<Condition> {
    if values.is_empty() {
        return None;
    }
    Some(Box::new(move |flow: &Flow| matches(flow, &values)))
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

/// Returns a description for an error message if a filter asks for an event type that is never
/// recorded. Returns `None` for a supported event type.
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

/// Returns whether the flow is a TCP packet with all the TCP flags that a filter requires.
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

    // Match each part between the `*` wildcards at its first occurrence. This leaves the most text
    // for the later parts, so no backtracking is needed.
    let (middle, end) = rest.rsplit_once('*').unwrap_or(("", rest));
    let remainder = middle.split('*').try_fold(text, |text, part| {
        text.split_once(part).map(|(_, rest)| rest)
    });
    remainder.is_some_and(|rest| rest.ends_with(end))
}

#[cfg(test)]
mod tests;
