//! Compiles the Hubble filter fields that select flows by their source or destination.

use std::net::IpAddr;

use landbridge_api::hubble::flow::{FlowFilter, Workload};
use landbridge_kvstore_schema::{DnsPattern, Family, IpPrefix, NamespacedName, Prefix};

use super::super::message::{Side, cluster, host, pod, service};
use super::label_selector::LabelSelector;
use super::{Condition, InvalidFilter, matches_glob};
use crate::flows::flow::{FlowEndpoint, ICMP, ICMP6};
use crate::flows::workload::Owner;

/// The fields of a flow filter that apply to either the source or the destination.
struct EndpointFilter<'a> {
    ips: &'a [String],
    pods: &'a [String],
    hosts: &'a [String],
    labels: &'a [String],
    ports: &'a [String],
    services: &'a [String],
    identities: &'a [u32],
    clusters: &'a [String],
    workloads: &'a [Workload],
}

pub(super) fn conditions(filter: &FlowFilter) -> Result<Vec<Condition>, InvalidFilter> {
    let source = EndpointFilter {
        ips: &filter.source_ip,
        pods: &filter.source_pod,
        hosts: &filter.source_fqdn,
        labels: &filter.source_label,
        ports: &filter.source_port,
        services: &filter.source_service,
        identities: &filter.source_identity,
        clusters: &filter.source_cluster_name,
        workloads: &filter.source_workload,
    };
    let destination = EndpointFilter {
        ips: &filter.destination_ip,
        pods: &filter.destination_pod,
        hosts: &filter.destination_fqdn,
        labels: &filter.destination_label,
        ports: &filter.destination_port,
        services: &filter.destination_service,
        identities: &filter.destination_identity,
        clusters: &filter.destination_cluster_name,
        workloads: &filter.destination_workload,
    };

    let mut conditions = source.conditions(Side::Source)?;
    conditions.extend(destination.conditions(Side::Destination)?);
    Ok(conditions)
}

impl EndpointFilter<'_> {
    /// Compiles each non-empty filter field into a condition on the given side of a flow. A flow
    /// satisfies a condition if it matches any of the field's values.
    fn conditions(&self, side: Side) -> Result<Vec<Condition>, InvalidFilter> {
        let mut conditions: Vec<Condition> = Vec::new();

        if let Some(ranges) = parse(self.ips, range)? {
            let is_in_range = move |endpoint: &FlowEndpoint| {
                let real_address = endpoint.real_address.as_deref();
                ranges.iter().any(|range| {
                    range.contains(endpoint.address)
                        || real_address.is_some_and(|real| range.contains(*real))
                })
            };
            conditions.push(Box::new(move |flow| {
                side.of(flow).is_some_and(&is_in_range)
            }));
        }

        if let Some(names) = parse(self.pods, PodPrefix::new)? {
            let has_name =
                move |endpoint: &FlowEndpoint| names.iter().any(|name| name.matches(endpoint));
            conditions.push(Box::new(move |flow| side.of(flow).is_some_and(&has_name)));
        }

        if let Some(patterns) = parse(self.hosts, host_pattern)? {
            let has_name = move |name: &str| {
                patterns
                    .iter()
                    .any(|pattern| matches_glob(pattern.as_str(), name))
            };
            conditions.push(Box::new(move |flow| {
                side.of(flow).and_then(host).is_some_and(&has_name)
            }));
        }

        if let Some(selectors) = parse(self.labels, LabelSelector::parse)? {
            let is_selected = move |endpoint: &FlowEndpoint| {
                selectors
                    .iter()
                    .any(|selector| selector.matches(|| endpoint.labels()))
            };
            conditions.push(Box::new(move |flow| {
                side.of(flow).is_some_and(&is_selected)
            }));
        }

        if let Some(ports) = parse(self.ports, port)? {
            let has_port = move |endpoint: &FlowEndpoint| ports.contains(&endpoint.port);
            conditions.push(Box::new(move |flow| {
                !matches!(flow.protocol, ICMP | ICMP6) && side.of(flow).is_some_and(&has_port)
            }));
        }

        if let Some(names) = parse(self.services, |text| NamePrefix::new("service", text))? {
            let has_name =
                move |service: &NamespacedName| names.iter().any(|name| name.matches(service));
            conditions.push(Box::new(move |flow| {
                service(flow, side).is_some_and(&has_name)
            }));
        }

        if !self.identities.is_empty() {
            let identities = self.identities.to_vec();
            let has_identity =
                move |endpoint: &FlowEndpoint| identities.contains(&endpoint.identity);
            conditions.push(Box::new(move |flow| {
                side.of(flow).is_some_and(&has_identity)
            }));
        }

        if let Some(clusters) = parse(self.clusters, cluster_name)? {
            let is_in_cluster = move |name: &str| clusters.iter().any(|cluster| cluster == name);
            conditions.push(Box::new(move |flow| {
                side.of(flow).and_then(cluster).is_some_and(&is_in_cluster)
            }));
        }

        if let Some(nameless) = self
            .workloads
            .iter()
            .find(|workload| workload.name.is_empty())
        {
            return Err(InvalidFilter::value(
                "workload",
                &nameless.kind,
                "use NAME or KIND/NAME",
            ));
        }

        if !self.workloads.is_empty() {
            let workloads = self.workloads.to_vec();
            let has_owner = move |endpoint: &FlowEndpoint| {
                let owner = pod(endpoint).map(|pod| Owner::of(pod, endpoint));
                owner
                    .is_some_and(|owner| workloads.iter().any(|workload| is_owner(workload, owner)))
            };
            conditions.push(Box::new(move |flow| side.of(flow).is_some_and(&has_owner)));
        }

        Ok(conditions)
    }
}

/// Returns whether a pod's owner is `workload`. Only names are compared if either kind is unknown.
fn is_owner(workload: &Workload, owner: Owner<'_>) -> bool {
    workload.name == owner.name
        && (workload.kind.is_empty()
            || owner
                .kind
                .is_none_or(|kind| kind.eq_ignore_ascii_case(&workload.kind)))
}

/// Parses all values of a filter field. Returns `None` if the field has no values and therefore
/// restricts nothing.
fn parse<T>(
    values: &[String],
    parse: impl Fn(&str) -> Result<T, InvalidFilter>,
) -> Result<Option<Vec<T>>, InvalidFilter> {
    let parsed = values
        .iter()
        .map(|value| parse(value))
        .collect::<Result<Vec<_>, _>>()?;
    Ok((!parsed.is_empty()).then_some(parsed))
}

/// Parses an IP address or a CIDR. Host bits in a CIDR, as in `10.1.2.3/8`, are ignored.
fn range(text: &str) -> Result<IpPrefix, InvalidFilter> {
    fn around<A: Family>(address: A, len: Option<u8>) -> Option<Prefix<A>> {
        Prefix::containing(address, len.unwrap_or(A::MAX_LEN)).ok()
    }

    let (address, len) = match text.split_once('/') {
        Some((address, len)) => (address, len.parse().ok().map(Some)),
        None => (text, Some(None)),
    };
    let range = len.and_then(|len| match address.parse().ok()? {
        IpAddr::V4(address) => around(address, len).map(IpPrefix::V4),
        IpAddr::V6(address) => around(address, len).map(IpPrefix::V6),
    });
    range.ok_or_else(|| {
        InvalidFilter::value(
            "IP address",
            text,
            "use an address, or a CIDR such as 10.0.0.0/8",
        )
    })
}

/// Parses a DNS name pattern. As in Hubble, and unlike in policies, `*` also matches dots.
fn host_pattern(text: &str) -> Result<DnsPattern, InvalidFilter> {
    DnsPattern::try_from(text.to_owned())
        .map_err(|_| InvalidFilter::value("DNS name", text, "use a name, with * for any text"))
}

fn port(text: &str) -> Result<u16, InvalidFilter> {
    text.parse()
        .map_err(|_| InvalidFilter::value("port", text, "use a number from 0 to 65535"))
}

fn cluster_name(text: &str) -> Result<String, InvalidFilter> {
    let name = (!text.is_empty()).then(|| text.to_owned());
    name.ok_or_else(|| InvalidFilter::value("cluster", text, "use the name of a cluster"))
}

/// A pod filter: a [`NamePrefix`] that may be preceded by a cluster name, so that pod names can be
/// copied from the output of `clusterctl observe`.
struct PodPrefix {
    /// The cluster that the pod must belong to. An empty string matches every cluster.
    cluster: String,
    name: NamePrefix,
}

impl PodPrefix {
    fn new(text: &str) -> Result<Self, InvalidFilter> {
        let (cluster, name) = text
            .split_once('/')
            .filter(|(_, name)| name.contains('/'))
            .unwrap_or(("", text));
        Ok(Self {
            cluster: cluster.to_owned(),
            name: NamePrefix::new("pod", name)?,
        })
    }

    fn matches(&self, end: &FlowEndpoint) -> bool {
        pod(end).is_some_and(|pod| self.name.matches(pod))
            && (self.cluster.is_empty() || cluster(end) == Some(&self.cluster))
    }
}

/// A pod or service filter of the form `<namespace>/<name prefix>`. An empty part matches anything.
/// Without a `/`, the namespace is `default`.
struct NamePrefix {
    namespace: String,
    prefix: String,
}

impl NamePrefix {
    fn new(what: &'static str, text: &str) -> Result<Self, InvalidFilter> {
        let (namespace, prefix) = text.split_once('/').unwrap_or(("default", text));
        // Reject `/` and `:`, which never occur in pod or service names. Ports have a separate filter.
        if text.is_empty() || prefix.contains(['/', ':']) {
            return Err(InvalidFilter::value(
                what,
                text,
                "use NAMESPACE/NAME, or NAMESPACE/ for all",
            ));
        }
        Ok(Self {
            namespace: namespace.to_owned(),
            prefix: prefix.to_owned(),
        })
    }

    fn matches(&self, object: &NamespacedName) -> bool {
        (self.namespace.is_empty() || object.namespace.as_str() == self.namespace)
            && object.name.as_str().starts_with(&self.prefix)
    }
}
