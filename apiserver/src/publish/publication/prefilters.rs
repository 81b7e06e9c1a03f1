//! Publishes prefilters (lists of blocked CIDRs) without the CIDRs that would cut off the stores of
//! connected clusters. The agents themselves refuse CIDRs that contain nodes.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};

use landbridge_kvstore_schema::{ClusterName, IpPrefix, ObjectName, Peer, PrefilterRecord};

use super::{Publication, Subject};
use crate::publish::records::Records;

impl Publication {
    /// Remembers the IPs of the connected clusters' stores, so that agents are never told to block
    /// a CIDR that contains such an IP. Stores that are reached by DNS name can still be blocked.
    pub(super) fn protect_peer_stores<'a>(
        &mut self,
        peers: impl Iterator<Item = &'a (ClusterName, Peer)>,
    ) {
        let address = |url: &String| {
            let (_scheme, authority) = url.split_once("://")?;
            let socket_address: SocketAddr = authority.trim_end_matches('/').parse().ok()?;
            Some(socket_address.ip())
        };
        let stores = peers.flat_map(|(name, peer)| {
            peer.endpoints
                .iter()
                .filter_map(address)
                .map(|ip| (ip, name.clone()))
        });
        let stores: BTreeMap<IpAddr, ClusterName> = stores.collect();

        if stores != self.peer_stores {
            self.pending.affected.extend(
                self.objects
                    .prefilters
                    .keys()
                    .cloned()
                    .map(Subject::Prefilter),
            );
            self.peer_stores = stores;
        }
    }

    /// Adds the record of a prefilter (a list of blocked CIDRs). CIDRs that contain the store of a
    /// connected cluster are left out and reported as a problem.
    pub(super) fn prefilter_record(&self, name: &ObjectName, records: &mut Records) {
        let Some(prefilter) = self.objects.prefilters.get(name) else {
            return;
        };

        let store_in = |cidr: &IpPrefix| {
            self.peer_stores
                .range(cidr.network()..)
                .next()
                .filter(|(ip, _)| cidr.contains(**ip))
        };
        let cidrs: Vec<_> = prefilter
            .cidrs
            .iter()
            .copied()
            .filter(|cidr| store_in(cidr).is_none())
            .collect();

        if let Some((cidr, (address, cluster))) = prefilter
            .cidrs
            .iter()
            .find_map(|cidr| Some((cidr, store_in(cidr)?)))
        {
            records.problems.push(format!(
                "Prefilter {name}: refused {} of its CIDRs, such as {cidr}, which would cut off the store of cluster {cluster} at \
                 {address}; use smaller CIDRs",
                prefilter.cidrs.len() - cidrs.len()
            ));
        }
        records.landbridge(&PrefilterRecord::key(name), &PrefilterRecord { cidrs });
    }
}
