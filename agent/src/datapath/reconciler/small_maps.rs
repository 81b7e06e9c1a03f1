//! Writes the small maps that are computed as a whole, and not as part of a [`Pass`].

use landbridge_agent_mesh::{Pass, PassScope};
use landbridge_bpf_loader::MapError;
use landbridge_daemon::{chain, latest};
use tracing::warn;

use super::Reconciler;

impl Reconciler {
    /// Writes the small maps, which must precede the writes of `pass`. Returns false if a write
    /// failed and must be retried.
    pub(super) fn write_small_maps(&mut self, pass: &Pass) -> bool {
        let written = self.try_write_small_maps(pass);
        if let Err(error) = &written {
            warn!(error = chain(error), "map not written, retrying");
        }
        written.is_ok()
    }

    fn try_write_small_maps(&mut self, pass: &Pass) -> Result<(), MapError> {
        let maps = self.datapath.small_maps();

        let fences = self.mesh.fences();
        maps.set_stale_nodes(fences.stale_nodes)?;
        maps.set_fences(fences.pods)?;

        maps.set_route_consumers(&self.mesh.route_consumers())?;
        if let Some(namespaces) = latest(&self.inputs.pod_namespaces) {
            // These pods bypass socket load balancing, because only packets that still have the
            // service IP are redirected to a proxy.
            let consumers = self.mesh.consumer_pods();
            let cookies = namespaces
                .iter()
                .filter(|(interface, namespace)| {
                    namespace.redirects_connections || consumers.contains_key(interface)
                })
                .map(|(_, namespace)| namespace.cookie)
                .collect();
            maps.set_socket_bypass(&cookies)?;

            let cookies_by_pod_ip = self
                .mesh
                .pod_interfaces()
                .filter_map(|(pod_ip, interface)| {
                    Some((pod_ip.into(), namespaces.get(&interface)?.cookie))
                })
                .collect();
            maps.set_pod_namespaces(cookies_by_pod_ip)?;
        }

        if pass.scope == PassScope::Everything || !pass.nodes.is_empty() {
            maps.set_tunnel_sources(self.mesh.tunnel_sources())?;
            maps.set_dsr_senders(&self.mesh.dsr_senders())?;
        }
        if self.mesh.take_external_change() || pass.scope == PassScope::Everything {
            maps.set_external_ranges(&self.mesh.external_ranges())?;
        }
        Ok(())
    }
}
