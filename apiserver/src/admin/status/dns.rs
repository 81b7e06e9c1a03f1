//! The names of the cluster's DNS zone.

use landbridge_api::admin::{DnsCluster, DnsName};
use landbridge_dns::{Candidate, Zone};
use landbridge_kvstore_schema::DnsTarget;

pub(super) fn names(zone: &Zone) -> Vec<DnsName> {
    let names = zone.names.iter().map(|(name, candidates)| DnsName {
        name: name.to_string(),
        clusters: candidates.iter().map(cluster).collect(),
    });
    names.collect()
}

fn cluster(candidate: &Candidate) -> DnsCluster {
    let targets = match &candidate.served.target {
        DnsTarget::Addresses(addresses) => addresses.iter().map(ToString::to_string).collect(),
        DnsTarget::Alias(alias) => vec![alias.to_string()],
    };

    DnsCluster {
        cluster: candidate.cluster.to_string(),
        share: candidate.share,
        state: candidate.standing.name().to_owned(),
        targets,
        services: candidate
            .served
            .services()
            .map(ToString::to_string)
            .collect(),
    }
}
