//! Keys of Landbridge's own records, and who may write and read them.
//!
//! ```text
//! landbridge/shared/…         written by the publisher; read by peers and agents
//! landbridge/local/…          written by the publisher; read by agents
//! landbridge/health/<node>/…  the report is written by the agent of the node, with a lease; read by agents and
//!                             apiservers
//! landbridge/workloads/<node>/…  requests of the node's agent for certificates, and the answers; both have a lease
//! landbridge/epochs/<node>    written by the agent of the node; read by the publisher
//! landbridge/config/…         written and read by apiservers
//! landbridge/lock/…           written and read by apiservers
//! ```

use std::fmt;

use crate::cilium::key::{KeyError, KeyPrefix, invalid_name, other_keyspace, text};
use crate::name::ObjectName;

const ROOT: &str = "landbridge/";

/// Lock of the apiserver replica that publishes the cluster and mirrors its peers.
pub const PUBLISHER_LOCK: &str = "landbridge/lock/publisher";

/// A top-level group of store keys below `landbridge/` that share the same writers and readers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Area {
    /// Records that the publishing apiserver writes for peer clusters and for this cluster's
    /// agents.
    Shared,
    /// Records that the publishing apiserver writes for this cluster's agents only.
    Local,
    /// Node health reports, which each node's agent writes for this cluster's agents and apiservers.
    Health,
    /// Workload certificate requests from the agents, and the certificates that the publishing
    /// apiserver signs in response.
    Workloads,
    /// Reports of how far each node has applied the clusters' changes. The node's agent writes them
    /// for the publishing apiserver.
    Epochs,
    /// The persistent state of the apiservers, which only they read and write.
    Config,
    /// Lock keys, which only the apiservers read and write.
    Lock,
}

impl Area {
    pub const ALL: [Self; 7] = [
        Self::Shared,
        Self::Local,
        Self::Health,
        Self::Workloads,
        Self::Epochs,
        Self::Config,
        Self::Lock,
    ];

    /// Returns the key segment that follows `landbridge/`, such as `shared`.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Shared => "shared",
            Self::Local => "local",
            Self::Health => "health",
            Self::Workloads => "workloads",
            Self::Epochs => "epochs",
            Self::Config => "config",
            Self::Lock => "lock",
        }
    }

    /// Returns the key prefix `landbridge/<area>/`, including the trailing slash.
    pub fn prefix(self) -> KeyPrefix {
        KeyPrefix::new(format!("{ROOT}{}/", self.as_str()))
    }
}

impl fmt::Display for Area {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.as_str())
    }
}

/// A key of one of Landbridge's own records.
///
/// The path after the area has one or more segments of ASCII letters, digits and `-._:`, which covers names,
/// addresses and numbers. A segment is never empty, `.` or `..`. The first segment in [`Area::Health`] is the
/// name of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LandbridgeKey {
    area: Area,
    path: String,
}

impl LandbridgeKey {
    /// Builds the store key `landbridge/<area>/<segments>`.
    ///
    /// # Errors
    /// [`KeyError::InvalidName`] if `segments` is empty or contains an invalid segment.
    pub fn new(area: Area, segments: &[&str]) -> Result<Self, KeyError> {
        let path = segments.join("/");
        if segments.iter().any(|segment| segment.contains('/')) || !is_path(area, &path) {
            return Err(invalid_name(path.as_bytes(), area.as_str()));
        }
        Ok(Self { area, path })
    }

    /// Parses a store key of the form `landbridge/<area>/<segments>`.
    ///
    /// # Errors
    /// [`KeyError`] if the key has another form or contains an invalid segment.
    pub fn parse(key: &[u8]) -> Result<Self, KeyError> {
        let path = text(key)?
            .strip_prefix(ROOT)
            .ok_or_else(|| other_keyspace(key))?;
        let (area, path) = path.split_once('/').ok_or_else(|| other_keyspace(key))?;
        let area = Area::ALL
            .into_iter()
            .find(|known_area| known_area.as_str() == area)
            .ok_or_else(|| other_keyspace(key))?;

        if !is_path(area, path) {
            return Err(invalid_name(key, area.as_str()));
        }
        Ok(Self {
            area,
            path: path.to_owned(),
        })
    }

    pub const fn area(&self) -> Area {
        self.area
    }

    /// Returns the path segments of the key that follow `landbridge/<area>/`.
    pub fn segments(&self) -> impl Iterator<Item = &str> {
        self.path.split('/')
    }
}

impl fmt::Display for LandbridgeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}{}", self.area.prefix(), self.path)
    }
}

fn is_path(area: Area, path: &str) -> bool {
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-._:".contains(&byte);
    let is_segment =
        |segment: &str| !matches!(segment, "" | "." | "..") && segment.bytes().all(is_plain);
    let starts_with_node = || {
        path.split_once('/')
            .is_some_and(|(node, _)| ObjectName::new(node).is_ok())
    };

    path.split('/').all(is_segment) && (area != Area::Health || starts_with_node())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_round_trip() {
        for key in [
            PUBLISHER_LOCK,
            "landbridge/shared/drain",
            "landbridge/health/node-1.eu/peers/10.7.3.9",
            "landbridge/local/pods/shop/cart",
        ] {
            assert_eq!(
                LandbridgeKey::parse(key.as_bytes()).unwrap().to_string(),
                key
            );
        }
        let key = LandbridgeKey::new(Area::Health, &["node-1", "fd00::1"]).unwrap();
        assert_eq!(key.to_string(), "landbridge/health/node-1/fd00::1");
        assert_eq!(key.segments().collect::<Vec<_>>(), ["node-1", "fd00::1"]);
    }

    #[test]
    fn other_keys_are_refused() {
        for key in [
            "",
            "landbridge",
            "landbridge/",
            "landbridge/shared",
            "landbridge/other/x",
            "cilium/state/x",
            "xlandbridge/shared/a",
        ] {
            assert!(
                matches!(
                    LandbridgeKey::parse(key.as_bytes()),
                    Err(KeyError::OtherKeyspace { .. })
                ),
                "{key}"
            );
        }
        for key in [
            "landbridge/shared/",
            "landbridge/shared/a//b",
            "landbridge/shared/..",
            "landbridge/shared/a/",
            "landbridge/shared/a b",
            "landbridge/health/node-1",
            "landbridge/health/Node/x",
        ] {
            assert!(
                matches!(
                    LandbridgeKey::parse(key.as_bytes()),
                    Err(KeyError::InvalidName { .. })
                ),
                "{key}"
            );
        }
        assert!(LandbridgeKey::new(Area::Shared, &[]).is_err());
        assert!(LandbridgeKey::new(Area::Shared, &["a/b"]).is_err());
    }
}
