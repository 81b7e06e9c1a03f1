//! The source CIDRs whose packets nodes drop at their uplink interfaces.

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, key};
use crate::{Area, IpPrefix, LandbridgeKey, ObjectName};

/// The source CIDRs that one `Prefilter` object tells the nodes to block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefilterRecord {
    pub cidrs: Vec<IpPrefix>,
}

impl LandbridgeRecord for PrefilterRecord {}

impl PrefilterRecord {
    /// The maximum number of CIDRs in a prefilter. The list then fits into a store record and a
    /// Kubernetes object, even if every CIDR has the longest possible notation.
    pub const MAX_CIDRS: usize = 20_000;

    pub fn key(name: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &["prefilters", name.as_str()])
    }
}
