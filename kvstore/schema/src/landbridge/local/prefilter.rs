//! The source CIDRs whose packets nodes drop at their uplink interfaces.

use serde::{Deserialize, Serialize};

use crate::landbridge::{LandbridgeRecord, key};
use crate::{Area, IpPrefix, LandbridgeKey, ObjectName};

/// The CIDRs of one `Prefilter` object.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefilterRecord {
    pub cidrs: Vec<IpPrefix>,
}

impl LandbridgeRecord for PrefilterRecord {}

impl PrefilterRecord {
    /// The maximum number of CIDRs. Even the longest CIDRs then fit into a record and into a
    /// Kubernetes object.
    pub const MAX_CIDRS: usize = 20_000;

    pub fn key(name: &ObjectName) -> LandbridgeKey {
        key(Area::Local, &["prefilters", name.as_str()])
    }
}
