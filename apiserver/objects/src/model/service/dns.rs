//! The names and public addresses of a service in the cluster's DNS zone.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use landbridge_kvstore_schema::{DnsTarget, HostName, ServiceDns};

use super::load_balancing::annotation_error;
use crate::model::annotations::{DNS_NAMES, DNS_TARGET};
use crate::model::fields::Warnings;

const MAX_NAMES: usize = 32;

/// Reads the DNS annotations, with a warning for each invalid part. `load_balancers` has the
/// addresses and host names in the status, and `served` the addresses that arrive at the nodes.
pub(super) fn service_dns(
    annotations: &BTreeMap<String, String>,
    load_balancers: &[String],
    served: &BTreeSet<IpAddr>,
    warnings: &mut Warnings,
) -> Option<Box<ServiceDns>> {
    let names = annotations
        .get(DNS_NAMES)
        .map_or_default(|text| names(text, warnings));
    let target = annotations
        .get(DNS_TARGET)
        .map(|text| target(text, warnings));

    let dns = ServiceDns {
        names,
        target: target.or_else(|| proxy_target(load_balancers, served)),
    };
    (dns != ServiceDns::default()).then(|| Box::new(dns))
}

/// Returns the valid names, so that a typo in one name does not take the others out of the zone.
fn names(text: &str, warnings: &mut Warnings) -> BTreeSet<HostName> {
    let mut parts = text.split(',');
    let mut names = BTreeSet::new();

    for part in parts.by_ref().take(MAX_NAMES) {
        match part.trim().parse::<HostName>() {
            Ok(name) => drop(names.insert(name)),
            Err(error) => warnings.push(annotation_error(DNS_NAMES, error.to_string())),
        }
    }

    if parts.next().is_some() {
        let message = format!("only the first {MAX_NAMES} names count, use a wildcard");
        warnings.push(annotation_error(DNS_NAMES, message));
    }
    names
}

/// Returns no address for an invalid target, because clients may be unable to reach the load balancer's own.
fn target(text: &str, warnings: &mut Warnings) -> DnsTarget {
    let target = text.parse().unwrap_or_else(|message: String| {
        warnings.push(annotation_error(DNS_TARGET, message));
        DnsTarget::Addresses(BTreeSet::new())
    });

    if let DnsTarget::Addresses(addresses) = &target {
        let limit = DnsTarget::MAX_ADDRESSES / 2;
        let ipv4_count = addresses.iter().filter(|address| address.is_ipv4()).count();
        if ipv4_count.max(addresses.len() - ipv4_count) > limit {
            let message =
                format!("answers have only {limit} addresses of each IP family, use fewer");
            warnings.push(annotation_error(DNS_TARGET, message));
        }
    }
    target
}

/// Returns the target of a load balancer whose addresses the nodes never see.
fn proxy_target(load_balancers: &[String], served: &BTreeSet<IpAddr>) -> Option<DnsTarget> {
    let addresses: BTreeSet<IpAddr> = load_balancers
        .iter()
        .filter_map(|text| text.parse().ok())
        .collect();

    if addresses.is_empty() {
        load_balancers.first()?.parse().ok()
    } else if addresses.is_disjoint(served) {
        Some(DnsTarget::Addresses(addresses))
    } else {
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_typo_keeps_the_other_names_and_publishes_no_wrong_address() {
        let mut warnings = Warnings::new();

        let names = names("a.example, b_.example", &mut warnings);
        let target = target("192.0.2.999", &mut warnings);

        assert_eq!(names, ["a.example".parse().unwrap()].into());
        assert_eq!(target, DnsTarget::Addresses(BTreeSet::new()));
        assert_eq!(warnings.len(), 2);
    }

    #[test]
    fn the_target_is_the_annotation_or_a_load_balancer_that_nodes_do_not_serve() {
        let served = ["192.0.2.1".parse().unwrap()].into();
        let cases = [
            (None, "192.0.2.1", None),
            (None, "198.51.100.1", Some("198.51.100.1")),
            (None, "lb.example.com", Some("lb.example.com")),
            (Some("203.0.113.1"), "lb.example.com", Some("203.0.113.1")),
        ];

        for (annotated, load_balancer, expected) in cases {
            let annotation = annotated.map(|text| (DNS_TARGET.to_owned(), text.to_owned()));
            let annotations = annotation.into_iter().collect();
            let load_balancers = [load_balancer.to_owned()];

            let dns = service_dns(&annotations, &load_balancers, &served, &mut Warnings::new());

            let expected = expected.map(|text| text.parse().unwrap());
            assert_eq!(dns.and_then(|dns| dns.target), expected);
        }
    }
}
