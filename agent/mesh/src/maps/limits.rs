//! Shares the BPF maps of a node among all tenants.
//!
//! If policies or services need more entries than a map can hold, the largest objects of the
//! namespaces with the highest usage are left out. The order of creation does not matter.
//!
//! - A policy that is left out blocks the pods that it selects.
//! - A service that is left out cannot be reached.
//!
//! [`Mesh::problems`](crate::Mesh::problems) reports the omitted policies and services. They are
//! restored when the maps have room again.

/// The maximum number of entries in the maps that users can fill. The field names match the
/// names in the agent's `--map-size` flag.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct MapLimits {
    /// The maximum number of addresses of pods and nodes.
    pub ipcache: usize,
    /// The maximum number of CIDRs of policies and nodes, besides `extra_node_cidrs`.
    pub cidrs: usize,
    /// The maximum number of nodes. A node counts once for each of its pod CIDRs.
    pub nodes: usize,
    /// The further entries that the `CIDRS` map has for nodes if `nodes` is large. This is not a
    /// setting of its own.
    pub extra_node_cidrs: usize,
    /// The maximum number of policy rules.
    pub policy: usize,
    /// The maximum number of service frontends.
    pub services: usize,
    pub backends: usize,
    /// The maximum number of map entries for Maglev lookup tables. Each entry holds a part of a
    /// table.
    pub tables: usize,
    /// The maximum number of allowed client CIDRs across all services.
    pub sources: usize,
}

impl MapLimits {
    pub const NONE: Self = Self {
        ipcache: usize::MAX,
        cidrs: usize::MAX,
        nodes: usize::MAX,
        extra_node_cidrs: 0,
        policy: usize::MAX,
        services: usize::MAX,
        backends: usize::MAX,
        tables: usize::MAX,
        sources: usize::MAX,
    };

    /// Returns the number of `cidrs` entries that policies may use. The rest is reserved for nodes.
    pub(crate) const fn policy_cidrs(&self) -> usize {
        self.cidrs / 4 * 3
    }

    /// Returns the size of the `CIDRS` map.
    pub(crate) const fn all_cidrs(&self) -> usize {
        self.cidrs.saturating_add(self.extra_node_cidrs)
    }

    /// Returns the number of pod CIDRs that nodes may have. The rest of the maps is reserved for
    /// updates, which add new nodes before they delete old ones.
    pub(crate) const fn node_pod_cidrs(&self) -> usize {
        self.nodes - self.nodes.div_ceil(32)
    }

    /// Returns the number of entries that services may use in each map.
    ///
    /// The rest of the `services` map is reserved for node addresses. The rest of `backends` and
    /// `tables` is reserved for updates, which add the new backends before deleting the old backends.
    pub(crate) const fn for_services(self) -> Self {
        let Self {
            services,
            backends,
            tables,
            ..
        } = self;
        Self {
            services: services / 8 * 7,
            backends: backends / 8 * 7,
            tables: tables / 8 * 7,
            ..self
        }
    }
}

/// The name and capacity of a BPF map that is too full for a node, an address, a policy or a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FullMap {
    /// The map's name in the agent's `--map-size`.
    pub name: &'static str,
    pub size: usize,
}
