//! Writes the BPF maps that are small enough to be recomputed in full instead of incrementally.

use landbridge_agent_mesh::{NodeChange, Pass, PassScope};
use landbridge_bpf_loader::MapError;
use landbridge_daemon::{chain, latest};
use tracing::warn;

use super::Reconciler;

impl Reconciler {
    /// Writes the BPF maps that are always recomputed in full. Each reconciliation must call this
    /// before it updates the other maps incrementally. Returns false if a write failed and must be
    /// retried.
    pub(super) fn write_small_maps(&mut self, pass: &Pass) -> bool {
        let written = self.try_write_small_maps(pass);
        if let Err(error) = &written {
            warn!(error = chain(error), "map not written, retrying");
        }
        written.is_ok()
    }

    /// Recomputes and writes each of the small BPF maps, and stops at the first error. `pass`
    /// describes the current reconciliation, so that maps whose inputs are unchanged can be
    /// skipped.
    fn try_write_small_maps(&mut self, pass: &Pass) -> Result<(), MapError> {
        let maps = self.datapath.small_maps();

        // When a pod reuses an IP, block its traffic with the nodes that may still attribute that
        // IP to the previous pod.
        let fences = self.mesh.fences();
        maps.set_stale_nodes(fences.stale_nodes)?;
        maps.set_fences(fences.pods)?;

        maps.set_route_consumers(&self.mesh.route_consumers())?;
        if let Some(netns_by_interface) = latest(&self.inputs.pod_namespaces) {
            // Socket load balancing replaces the service IP, but only packets that still have that
            // IP are redirected to a proxy. So turn it off for pods that redirect their own
            // connections, and for pods whose namespace defines routes for another namespace's
            // service.
            let consumers = self.mesh.consumer_pods();
            let bypass_netns_cookies = netns_by_interface
                .iter()
                .filter(|(interface, netns)| {
                    netns.redirects_connections || consumers.contains_key(interface)
                })
                .map(|(_, netns)| netns.cookie)
                .collect();
            maps.set_socket_bypass(&bypass_netns_cookies)?;

            let cookies_by_pod_ip = self
                .mesh
                .pod_interfaces()
                .filter_map(|(pod_ip, interface)| {
                    Some((pod_ip.into(), netns_by_interface.get(&interface)?.cookie))
                })
                .collect();
            maps.set_pod_namespaces(cookies_by_pod_ip)?;
        }

        let is_full_pass = pass.scope == PassScope::Everything;
        if is_full_pass || !pass.nodes.is_empty() {
            maps.set_tunnel_sources(self.mesh.tunnel_sources())?;
        }
        let mut changed_nodes = pass.nodes.iter().flat_map(NodeChange::versions);
        if is_full_pass || changed_nodes.any(|node| self.mesh.is_dsr_sender(node)) {
            maps.set_dsr_senders(&self.mesh.dsr_senders())?;
        }
        if self.mesh.take_external_change() || is_full_pass {
            maps.set_external_ranges(&self.mesh.external_ranges())?;
        }
        Ok(())
    }
}
