//! Fails an operation on a lab early if this machine cannot run it.

use crate::capability::{self, MissingCapability};

pub(crate) fn require_root() -> Result<(), MissingCapability> {
    if rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(MissingCapability::Root)
    }
}

/// Checks all requirements of labs.
///
/// # Errors
/// The first [`MissingCapability`].
pub(crate) fn require_all() -> Result<(), MissingCapability> {
    let system = rustix::system::uname();
    let missing = capability::missing_on_this_machine(&system.release().to_string_lossy());
    missing.into_iter().next().map_or(Ok(()), Err)
}
