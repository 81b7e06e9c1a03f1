//! The BGP records of the cluster, and the plan that follows from them for this node.

use std::cell::LazyCell;
use std::collections::BTreeMap;
use std::net::IpAddr;

use landbridge_bgp::BgpPlan;
use landbridge_kvstore_schema::{BackendPort, BgpRecordKind, NamespacedName, ObjectName};

use super::{Mesh, OtherCni};
use crate::announcement::anycast::Anycast;
use crate::announcement::bgp::Speaker;
use crate::{ApplyError, Problem};

impl Mesh {
    /// Returns this node's BGP sessions and routes. Returns `None` while the node cannot know them,
    /// in which case routers should keep what they have.
    pub fn bgp_plan(&self) -> Option<BgpPlan> {
        let topology = self.caches.last_topology.as_ref()?;

        // A deleted node withdraws its routes, because another node may get its pod CIDRs.
        let Some(record) = self.own_node() else {
            return Some(BgpPlan::default());
        };
        if !self.records.bgp.selects_node(&record.labels) {
            return Some(BgpPlan::default());
        }
        if self.settings.other_cni == OtherCni::Chained {
            let problem = "BGP is off, because behind another CNI the node serves no external clients; use that CNI's BGP";
            return Some(BgpPlan {
                problems: vec![problem.to_owned()],
                ..BgpPlan::default()
            });
        }

        let node = self.this_node()?;
        let ipv4 = node.underlay_addresses().find_map(|address| match address {
            IpAddr::V4(ipv4) => Some(ipv4),
            IpAddr::V6(_) => None,
        });

        let without_room = self.problems_of_maps().filter_map(|problem| match problem {
            Problem::ServiceWithoutRoom { service, .. } => Some(service),
            _ => None,
        });

        let no_peers = BTreeMap::new();
        let parts = self.service_parts(topology, &no_peers);
        let anycast = Anycast {
            services: &parts,
            in_maps: &self.caches.services_in_maps,
            gateway_backends: self.records.routing.gateway_backends(),
            node_count: LazyCell::new(|| parts.count_entry_nodes(&self.records.bgp)),
        };
        let services = parts.served_services(
            &node.name,
            &self.records.services,
            &self.gateways(),
            &without_room.collect(),
            |name, service| anycast.health_of(name, service),
        );

        Some(self.records.bgp.plan(&Speaker {
            name: &node.name,
            labels: &record.labels,
            ipv4,
            pod_cidrs: record.pod_cidrs().collect(),
            services,
        }))
    }

    /// Whether the backends of a service may decide how this node announces the address of a Gateway.
    pub(super) fn is_behind_announced_gateway(&self, service: &NamespacedName) -> bool {
        if !self.records.bgp.has_sessions() {
            return false;
        }

        let first_port = BackendPort {
            service: service.clone(),
            port: 0,
            is_udp: false,
        };
        let needs = self.route_needs();
        let mut backends = needs.backends.range(first_port..);
        backends
            .next()
            .is_some_and(|backend| backend.service == *service)
    }

    /// Applies a change to the record `landbridge/local/bgp/<folder>/<name>`.
    pub(super) fn apply_bgp(
        &mut self,
        folder: &str,
        name: &str,
        key: &str,
        value: Option<&[u8]>,
    ) -> Result<(), ApplyError> {
        let Some(kind) = BgpRecordKind::in_folder(folder) else {
            return Ok(());
        };
        let name = ObjectName::new(name).map_err(|_| ApplyError::Name {
            key: key.to_owned(),
            part: "object",
        })?;

        if let Some(changes) = &mut self.changes {
            changes.bgp = true;
            // The BGP port is reserved only while there are sessions.
            changes.all_services |= kind == BgpRecordKind::ClusterConfig;
        }
        Ok(self.records.bgp.apply(kind, name, key, value)?)
    }
}
