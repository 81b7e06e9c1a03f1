//! Detects the features of the running kernel, and describes the fallback for each missing feature.

use std::ffi::CStr;
use std::fmt;
use std::io::ErrorKind;

use aya::maps::MapType;
use aya::programs::{ProgramType, SchedClassifier, TcAttachType};
use aya::sys::{BpfHelper, is_helper_supported, is_map_supported};
use landbridge_bpf_maps::NodeConfig;

use crate::error::DatapathError;

/// The oldest kernel version that is tested. A kernel is never rejected for its version number,
/// because distributions backport BPF features: RHEL 9, for example, reports version 5.14.
pub(crate) const OLDEST_TESTED: (u32, u32) = (6, 1);
/// The name of the loopback interface, which exists in every network namespace.
const LOOPBACK: &CStr = c"lo";

/// A kernel feature that the datapath uses.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Feature {
    /// tcx links attach programs to interfaces (Linux 6.6).
    TcxLinks,
    /// Socket programs can choose the error that the application gets (Linux 5.18).
    SocketErrors,
    /// The kernel supports BPF ring buffers (`BPF_MAP_TYPE_RINGBUF`).
    RingBuffer,
}

impl Feature {
    pub const ALL: [Self; 3] = [Self::TcxLinks, Self::SocketErrors, Self::RingBuffer];

    /// Describes how the datapath behaves on a kernel without this feature. Returns `None` if the
    /// feature is required.
    pub const fn fallback(self) -> Option<&'static str> {
        match self {
            Self::TcxLinks => Some("programs are attached as filters of a clsact qdisc"),
            Self::SocketErrors => Some(
                "connections to a service without backends, and binds to a service port, fail with EPERM",
            ),
            Self::RingBuffer => None,
        }
    }
}

impl fmt::Display for Feature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::TcxLinks => "tcx links",
            Self::SocketErrors => "custom errors in socket programs",
            Self::RingBuffer => "ring buffers",
        })
    }
}

/// Release and features of the running kernel.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Kernel {
    /// The kernel release, as printed by `uname -r`.
    pub release: String,
    /// The features that the kernel lacks. The datapath has a [fallback](Feature::fallback) for each.
    pub missing: Vec<Feature>,
}

impl Kernel {
    /// Detects the features of the running kernel.
    ///
    /// # Errors
    /// [`DatapathError::MissingFeature`] if the kernel lacks a required feature, and
    /// [`DatapathError::NotPermitted`] if this process may not use BPF at all.
    pub fn probe() -> Result<Self, DatapathError> {
        if is_map_supported(MapType::RingBuf)
            .is_err_and(|error| error.io_error.kind() == ErrorKind::PermissionDenied)
        {
            return Err(DatapathError::NotPermitted);
        }
        Self::with(release(), is_supported)
    }

    fn with(
        release: String,
        is_supported: impl Fn(Feature) -> bool,
    ) -> Result<Self, DatapathError> {
        let missing: Vec<Feature> = Feature::ALL
            .into_iter()
            .filter(|feature| !is_supported(*feature))
            .collect();
        match missing.iter().find(|feature| feature.fallback().is_none()) {
            Some(feature) => Err(DatapathError::MissingFeature {
                release,
                feature: *feature,
            }),
            None => Ok(Self { release, missing }),
        }
    }

    pub fn has(&self, feature: Feature) -> bool {
        !self.missing.contains(&feature)
    }

    /// Whether the kernel is older than the oldest tested version.
    pub fn is_older_than_tested(&self) -> bool {
        is_older_than_tested(&self.release)
    }

    /// Returns the [`NodeConfig::flags`] that adapt the BPF programs to this kernel and processor.
    pub(crate) fn node_flags(&self) -> u32 {
        let mut flags = 0;
        if !self.has(Feature::SocketErrors) {
            flags |= NodeConfig::EPERM_ONLY;
        }
        if !cfg!(target_arch = "x86_64") {
            flags |= NodeConfig::WEAK_MEMORY_ORDER;
        }
        flags
    }
}

/// Returns the release of the running kernel, as printed by `uname -r`.
pub(crate) fn release() -> String {
    rustix::system::uname()
        .release()
        .to_string_lossy()
        .into_owned()
}

/// Whether `release` is older than [`OLDEST_TESTED`]. Returns false if it has no version number.
pub(crate) fn is_older_than_tested(release: &str) -> bool {
    version(release).is_some_and(|version| version < OLDEST_TESTED)
}

fn is_supported(feature: Feature) -> bool {
    match feature {
        Feature::TcxLinks => SchedClassifier::query_tcx(LOOPBACK, TcAttachType::Ingress).is_ok(),
        Feature::SocketErrors => {
            is_helper_supported(ProgramType::CgroupSockAddr, BpfHelper::BPF_FUNC_set_retval)
                .unwrap_or(false)
        }
        Feature::RingBuffer => is_map_supported(MapType::RingBuf).unwrap_or(false),
    }
}

/// Parses the major and minor version from a kernel release string.
fn version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release
        .split(|character: char| !character.is_ascii_digit())
        .map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_version_never_refuses_a_kernel() {
        let kernel = |release: &str| Kernel::with(release.to_owned(), |_| true).unwrap();
        for release in [
            "5.14.0-570.12.1.el9_6.x86_64",
            "4.18.0-553.el8.x86_64",
            "5.15.0-113-generic",
        ] {
            assert!(kernel(release).is_older_than_tested(), "{release}");
        }
        for release in ["6.1.0-rc1", "6.18.44", "10.0", "unknown"] {
            assert!(!kernel(release).is_older_than_tested(), "{release}");
        }
    }

    #[test]
    fn missing_features_need_a_fallback() {
        let kernel =
            Kernel::with("5.15.0".to_owned(), |feature| feature != Feature::TcxLinks).unwrap();
        assert_eq!(kernel.missing, [Feature::TcxLinks]);
        assert!(!kernel.has(Feature::TcxLinks) && kernel.has(Feature::RingBuffer));
        let error =
            Kernel::with("6.6.0".to_owned(), |feature| feature != Feature::RingBuffer).unwrap_err();
        assert!(error.to_string().contains("ring buffers"), "{error}");
    }
}
