//! Shares the BPF maps of a node among all tenants.
//!
//! If their objects need more entries than a map has, the largest policies and services of the namespaces
//! that need most are left out. The order in which the objects were created does not matter.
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
    /// The CIDRs of policies and of nodes.
    pub cidrs: usize,
    /// Policy rules.
    pub policy: usize,
    /// Frontends.
    pub services: usize,
    pub backends: usize,
    /// Parts of Maglev lookup tables.
    pub tables: usize,
    /// Client ranges of services.
    pub sources: usize,
}

impl MapLimits {
    pub const NONE: Self = Self {
        cidrs: usize::MAX,
        policy: usize::MAX,
        services: usize::MAX,
        backends: usize::MAX,
        tables: usize::MAX,
        sources: usize::MAX,
    };

    /// The part of `cidrs` for policies. The rest is for nodes.
    pub(crate) const fn policy_cidrs(&self) -> usize {
        self.cidrs / 4 * 3
    }

    /// The part of the maps for services.
    ///
    /// The rest of `services` is for addresses of nodes. The rest of `backends` and `tables` is for changes: a
    /// service gets its new backends before it loses the old ones.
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

/// A map without room for an object, with its maximum number of entries.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct FullMap {
    /// The map's name in the agent's `--map-size`.
    pub name: &'static str,
    pub size: usize,
}
