//! Defines the command-line flags that filter flows, and converts their values to filter
//! conditions.

use std::str::FromStr;

use landbridge_api::hubble::flow::{
    DropReason, EventTypeFilter, FlowFilter, IpVersion, NetworkInterface, TcpFlags,
    TrafficDirection, Verdict, Workload,
};

use crate::text::{
    EVENT_DROP, EVENT_L7, EVENT_POLICY_VERDICT, EVENT_TRACE, EVENT_TRACE_SOCK, RESERVED_IDENTITIES,
    TRACE_POINTS,
};

pub(super) type Outcome = Result<(), String>;

/// How the value of a flag changes a filter.
pub(super) enum Condition {
    Flow(fn(&mut FlowFilter, &str) -> Outcome),
    /// A condition that can apply to the source or the destination of a flow. It results in three
    /// flags, such as `--pod`, `--from-pod` and `--to-pod`.
    Side {
        source: fn(&mut FlowFilter, &str) -> Outcome,
        destination: fn(&mut FlowFilter, &str) -> Outcome,
    },
    /// The flag's value is a namespace, which qualifies the pod and service names in other flags.
    Namespace,
}

type Names = [&'static str; 3];

pub(super) struct Flag {
    /// The names of the flag's three variants, such as `pod`, `from-pod` and `to-pod`. The name of
    /// a variant that does not exist is empty.
    names: Names,
    pub(super) short: Option<char>,
    /// The placeholder for the flag's value in the help text. It is empty if the flag takes no
    /// value.
    pub(super) value: &'static str,
    /// The value that is used if the flag is given without a value.
    pub(super) implied: Option<&'static str>,
    /// The flag's help text. If the flag filters by source or destination, this is only the end of
    /// the sentence "Show flows from or to …".
    help: &'static str,
    pub(super) condition: Condition,
}

pub(super) fn flags() -> Vec<Flag> {
    let mut flags = side_flags();
    flags.extend(flow_flags());
    flags.extend(switches());
    flags
}

/// Returns the flags that filter by the source or destination of a flow.
fn side_flags() -> Vec<Flag> {
    vec![
        side(
            ["pod", "from-pod", "to-pod"],
            None,
            "[CLUSTER/]NAMESPACE/NAME",
            "a pod. NAME can be a prefix",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_pod, value),
                destination: |filter, value| text(&mut filter.destination_pod, value),
            },
        ),
        side(
            ["namespace", "from-namespace", "to-namespace"],
            Some('n'),
            "NAME",
            "a namespace. Filters for pods and services on the same side may then omit NAMESPACE/",
            Condition::Namespace,
        ),
        side(
            ["label", "from-label", "to-label"],
            Some('l'),
            "SELECTOR",
            "pods with labels, such as app=web,tier!=test",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_label, value),
                destination: |filter, value| text(&mut filter.destination_label, value),
            },
        ),
        side(
            ["service", "from-service", "to-service"],
            None,
            "NAMESPACE/NAME",
            "a service. For the packets of its backends, use --workload",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_service, value),
                destination: |filter, value| text(&mut filter.destination_service, value),
            },
        ),
        side(
            ["workload", "from-workload", "to-workload"],
            None,
            "[KIND/]NAME",
            "the pods of a workload, such as a Deployment",
            Condition::Side {
                source: |filter, value| push(&mut filter.source_workload, Ok(workload(value))),
                destination: |filter, value| {
                    push(&mut filter.destination_workload, Ok(workload(value)))
                },
            },
        ),
        side(
            ["cluster", "from-cluster", "to-cluster"],
            None,
            "NAME",
            "a cluster",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_cluster_name, value),
                destination: |filter, value| text(&mut filter.destination_cluster_name, value),
            },
        ),
        side(
            ["ip", "from-ip", "to-ip"],
            None,
            "ADDRESS",
            "an IP address or CIDR",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_ip, value),
                destination: |filter, value| text(&mut filter.destination_ip, value),
            },
        ),
        side(
            ["fqdn", "from-fqdn", "to-fqdn"],
            None,
            "PATTERN",
            "a DNS name, such as *.example.com. Only pods with DNS policies have names in their flows",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_fqdn, value),
                destination: |filter, value| text(&mut filter.destination_fqdn, value),
            },
        ),
        side(
            ["port", "from-port", "to-port"],
            None,
            "NUMBER",
            "a port",
            Condition::Side {
                source: |filter, value| text(&mut filter.source_port, value),
                destination: |filter, value| text(&mut filter.destination_port, value),
            },
        ),
        side(
            ["identity", "from-identity", "to-identity"],
            None,
            "NUMBER",
            "a security identity, or a reserved one such as world",
            Condition::Side {
                source: |filter, value| push(&mut filter.source_identity, identity(value)),
                destination: |filter, value| {
                    push(&mut filter.destination_identity, identity(value))
                },
            },
        ),
    ]
}

/// Returns the flags that filter by properties of the whole flow instead of its source or
/// destination.
fn flow_flags() -> Vec<Flag> {
    vec![
        flow(
            "protocol",
            "NAME",
            "Filter by protocol: tcp, udp, icmp, icmpv6, sctp, dns, http, kafka",
            |filter, value| text(&mut filter.protocol, value),
        ),
        flow(
            "verdict",
            "VERDICT",
            "Show FORWARDED, DROPPED, AUDIT or TRANSLATED flows",
            |filter, value| {
                let verdict = Verdict::from_str_name(&value.to_uppercase()).map(i32::from);
                push(
                    &mut filter.verdict,
                    verdict.ok_or("use FORWARDED, DROPPED, AUDIT or TRANSLATED".to_owned()),
                )
            },
        ),
        Flag {
            short: Some('t'),
            ..flow("type", "TYPE", TYPE_HELP, |filter, value| {
                push(&mut filter.event_type, event_type(value))
            })
        },
        flow(
            "drop-reason-desc",
            "REASON",
            "Show drops for a reason, such as POLICY_DENIED",
            |filter, value| {
                let reason = DropReason::from_str_name(&value.to_uppercase()).map(i32::from);
                let unknown =
                    || "use a name as in `clusterctl observe --type drop -o json`".to_owned();
                push(&mut filter.drop_reason_desc, reason.ok_or_else(unknown))
            },
        ),
        flow(
            "node-name",
            "PATTERN",
            "Filter by node name, such as a1 or b/*",
            |filter, value| text(&mut filter.node_name, value),
        ),
        flow(
            "traffic-direction",
            "DIRECTION",
            "Show ingress or egress, as seen from the pod",
            |filter, value| {
                let direction =
                    TrafficDirection::from_str_name(&value.to_uppercase()).map(i32::from);
                push(
                    &mut filter.traffic_direction,
                    direction.ok_or("use ingress or egress".to_owned()),
                )
            },
        ),
        flow(
            "tcp-flags",
            "FLAGS",
            "Show packets with all of these flags, such as SYN,ACK",
            |filter, value| push(&mut filter.tcp_flags, tcp_flags(value)),
        ),
        flow(
            "node-label",
            "SELECTOR",
            "Filter by node labels, such as zone=west",
            |filter, value| text(&mut filter.node_labels, value),
        ),
        flow(
            "interface",
            "NAME",
            "Filter by the node's network interface",
            |filter, value| {
                push(
                    &mut filter.interface,
                    Ok(NetworkInterface {
                        index: 0,
                        name: value.to_owned(),
                    }),
                )
            },
        ),
        flow(
            "http-status",
            "CODE",
            "Filter by HTTP status code, such as 403 or 5+",
            |filter, value| text(&mut filter.http_status_code, value),
        ),
        flow(
            "http-method",
            "METHOD",
            "Filter by HTTP method, such as POST",
            |filter, value| text(&mut filter.http_method, value),
        ),
        flow(
            "http-path",
            "REGEX",
            "Show HTTP flows with a matching path, such as '^/api/'",
            |filter, value| text(&mut filter.http_path, value),
        ),
        flow(
            "http-url",
            "REGEX",
            "Show HTTP flows with a matching URL",
            |filter, value| text(&mut filter.http_url, value),
        ),
        flow("ip-version", "VERSION", "Filter by IP version", ip_version),
        flow(
            "uuid",
            "UUID",
            "Show one flow, by its identifier in the JSON output",
            |filter, value| text(&mut filter.uuid, value),
        ),
    ]
}

/// Returns the filter flags that can be given without a value, such as `--reply` and `--ipv4`.
/// Each flag has an implied value, which is parsed as if the user had typed it.
fn switches() -> Vec<Flag> {
    let switch = |short, implied, flag| Flag {
        short,
        implied: Some(implied),
        ..flag
    };

    let all_namespaces = ["all-namespaces", "from-all-namespaces", "to-all-namespaces"];
    let reply = flow(
        "reply",
        "BOOL",
        "Show only replies, or hide replies with =false",
        |filter, value| push(&mut filter.reply, parse(value, "use true or false")),
    );
    let encrypted = |filter: &mut FlowFilter, value: &str| {
        push(&mut filter.encrypted, parse(value, "use no value"))
    };

    vec![
        switch(
            Some('A'),
            "",
            side(
                all_namespaces,
                None,
                "",
                "pods and services in any namespace",
                Condition::Namespace,
            ),
        ),
        switch(None, "true", reply),
        switch(
            None,
            "true",
            flow(
                "encrypted",
                "",
                "Show only packets encrypted with WireGuard",
                encrypted,
            ),
        ),
        switch(
            None,
            "false",
            flow(
                "unencrypted",
                "",
                "Show only flows that are not encrypted",
                encrypted,
            ),
        ),
        switch(
            Some('4'),
            "4",
            flow("ipv4", "", "Show only IPv4 flows", ip_version),
        ),
        switch(
            Some('6'),
            "6",
            flow("ipv6", "", "Show only IPv6 flows", ip_version),
        ),
    ]
}

const TYPE_HELP: &str = "Show drop, trace, policy-verdict, trace-sock or l7 events, or those of one point such as \
                         trace:to-endpoint";

const fn side(
    names: Names,
    short: Option<char>,
    value: &'static str,
    help: &'static str,
    condition: Condition,
) -> Flag {
    Flag {
        names,
        short,
        value,
        implied: None,
        help,
        condition,
    }
}

const fn flow(
    name: &'static str,
    value: &'static str,
    help: &'static str,
    condition: fn(&mut FlowFilter, &str) -> Outcome,
) -> Flag {
    Flag {
        names: [name, "", ""],
        short: None,
        value,
        implied: None,
        help,
        condition: Condition::Flow(condition),
    }
}

/// The side of a flow that a flag applies to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum FlagSide {
    Either,
    Source,
    Destination,
}

impl Flag {
    pub(super) fn names(&self) -> impl Iterator<Item = (&'static str, FlagSide)> + use<> {
        let names =
            self.names
                .into_iter()
                .zip([FlagSide::Either, FlagSide::Source, FlagSide::Destination]);
        names.filter(|(name, _)| !name.is_empty())
    }

    pub(super) fn help(&self, flag_side: FlagSide) -> String {
        match (&self.condition, flag_side) {
            (Condition::Flow(_), _) => self.help.to_owned(),
            (_, FlagSide::Either) => format!("Show flows from or to {}", self.help),
            (_, FlagSide::Source) => format!("Show flows from {}", self.help),
            (_, FlagSide::Destination) => format!("Show flows to {}", self.help),
        }
    }
}

fn push<T>(list: &mut Vec<T>, value: Result<T, String>) -> Outcome {
    value.map(|value| list.push(value))
}

#[expect(clippy::unnecessary_wraps, reason = "other conditions can fail")]
fn text(list: &mut Vec<String>, value: &str) -> Outcome {
    list.push(value.to_owned());
    Ok(())
}

fn parse<T: FromStr>(value: &str, advice: &str) -> Result<T, String> {
    value.parse().map_err(|_| advice.to_owned())
}

fn identity(value: &str) -> Result<u32, String> {
    let reserved = RESERVED_IDENTITIES.iter().find(|(_, name)| *name == value);
    reserved.map_or_else(
        || parse(value, "use a number, or host, world, health, remote-node"),
        |(id, _)| Ok(*id),
    )
}

fn workload(value: &str) -> Workload {
    let (kind, name) = value.split_once('/').unwrap_or(("", value));
    Workload {
        name: name.to_owned(),
        kind: kind.to_owned(),
    }
}

fn ip_version(filter: &mut FlowFilter, value: &str) -> Outcome {
    let version = match value {
        "4" | "v4" | "ipv4" | "IPv4" => Ok(IpVersion::IPv4.into()),
        "6" | "v6" | "ipv6" | "IPv6" => Ok(IpVersion::IPv6.into()),
        _ => Err("use 4 or 6".to_owned()),
    };
    push(&mut filter.ip_version, version)
}

fn event_type(value: &str) -> Result<EventTypeFilter, String> {
    let (kind, sub_type) = value
        .split_once(':')
        .map_or((value, None), |(kind, rest)| (kind, Some(rest)));
    let r#type = match kind {
        "drop" => EVENT_DROP,
        "trace" => EVENT_TRACE,
        "policy-verdict" => EVENT_POLICY_VERDICT,
        "trace-sock" => EVENT_TRACE_SOCK,
        "l7" => EVENT_L7,
        _ => return Err("use drop, trace, policy-verdict, trace-sock or l7".to_owned()),
    };

    let sub_type = sub_type.map(|sub_type| {
        let point = TRACE_POINTS
            .iter()
            .find(|(_, name)| r#type == EVENT_TRACE && *name == sub_type);
        point.map_or_else(
            || parse(sub_type, "use a point such as trace:to-endpoint"),
            |(point, _)| Ok(*point),
        )
    });
    let sub_type = sub_type.transpose()?;
    Ok(EventTypeFilter {
        r#type,
        match_sub_type: sub_type.is_some(),
        sub_type: sub_type.unwrap_or_default(),
    })
}

fn tcp_flags(value: &str) -> Result<TcpFlags, String> {
    let mut flags = TcpFlags::default();
    for name in value.split(',') {
        let flag = match name.to_uppercase().as_str() {
            "FIN" => &mut flags.fin,
            "SYN" => &mut flags.syn,
            "RST" => &mut flags.rst,
            "PSH" => &mut flags.psh,
            "ACK" => &mut flags.ack,
            "URG" => &mut flags.urg,
            "ECE" => &mut flags.ece,
            "CWR" => &mut flags.cwr,
            _ => return Err("use SYN, ACK, FIN, RST, PSH, URG, ECE or CWR".to_owned()),
        };
        *flag = true;
    }
    Ok(flags)
}
