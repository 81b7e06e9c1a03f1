//! The users of the store, which are identified by the common name of their client certificate.

use landbridge_kvstore_schema::{ClusterName, ObjectName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum User {
    /// The user as which the apiserver and the cluster's administrators access the store.
    Admin,
    /// The user as which the Cilium agents of this cluster access the store.
    Local,
    Agent(ObjectName),
    Remote(ClusterName),
    /// The user as which Hubble Relay and other clients read flow logs from agents. It has no
    /// access to the store.
    Hubble,
}

impl User {
    /// Returns the common name of the user's certificate. `cluster` is the cluster of the store.
    pub fn common_name(&self, cluster: &ClusterName) -> String {
        match self {
            Self::Admin => format!("admin-{cluster}"),
            Self::Local => format!("local-{cluster}"),
            Self::Agent(node) => format!("agent-{node}"),
            Self::Remote(peer) => format!("remote-{peer}"),
            Self::Hubble => format!("hubble-{cluster}"),
        }
    }

    /// Parses the common name of a certificate. `cluster` is the cluster of the store.
    ///
    /// # Errors
    /// [`UnknownUser`] if the name has no known role, or names another cluster.
    pub fn parse(cluster: &ClusterName, name: &str) -> Result<Self, UnknownUser> {
        let unknown = || UnknownUser {
            name: name.to_owned(),
            cluster: cluster.clone(),
        };
        let (role, subject) = name.split_once('-').ok_or_else(unknown)?;
        match role {
            "admin" if subject == cluster.as_str() => Ok(Self::Admin),
            "local" if subject == cluster.as_str() => Ok(Self::Local),
            "hubble" if subject == cluster.as_str() => Ok(Self::Hubble),
            "agent" => ObjectName::new(subject)
                .map(Self::Agent)
                .map_err(|_| unknown()),
            "remote" => ClusterName::new(subject)
                .map(Self::Remote)
                .map_err(|_| unknown()),
            _ => Err(unknown()),
        }
    }
}

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "{name:?} is not a user of cluster {cluster}: use agent-<node>, hubble-{cluster}, local-{cluster} or admin-{cluster}"
)]
pub struct UnknownUser {
    pub name: String,
    pub cluster: ClusterName,
}
