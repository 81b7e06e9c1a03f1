//! Attaches programs to interfaces as filters of a `clsact` qdisc, for kernels without tcx links.
//!
//! A filter needs no pin, because it stays until the filter or its interface is deleted. To record
//! that a filter exists, the loader pins its program in the interface's link directory. That pin is
//! called the marker.

use std::path::{Path, PathBuf};

use aya::programs::links::Link as _;
use aya::programs::tc::{self, NlOptions, SchedClassifierLink, TcAttach, TcError, TcHandle};
use aya::programs::{ProgramError, SchedClassifier, TcAttachType};

use crate::error::DatapathError;
use crate::hooks::{
    InterfaceProgram, POSITIONS, existing_interface, interface_name, position, remove_pin,
};

/// The base priority of the datapath's filters. The priorities that the kernel assigns start at
/// 49,152, so this lower value makes the datapath's filters run first.
const PRIORITY: u16 = 0x4c42;
/// The most by which the priority of a tc filter may differ from the base [`PRIORITY`], in any
/// Landbridge version.
const MAX_POSITION: i16 = 16;

fn priority(program: InterfaceProgram) -> u16 {
    PRIORITY.saturating_add_signed(position(program))
}

const HANDLE: TcHandle = TcHandle::new(0, 1);
/// The file name suffix under which a program is pinned to record that it is attached as a tc
/// filter.
pub(crate) const MARKER: &str = "_filter";

/// Returns the path of the pin which records that a program is attached as a tc filter.
pub(crate) fn marker(directory: &Path, program: &str) -> PathBuf {
    directory.join(format!("{program}{MARKER}"))
}

/// Attaches a program as a tc filter, or atomically replaces the program of the existing filter.
/// A marker pin in `directory` records the filter. Returns true if the filter is new.
///
/// # Errors
/// If the kernel does not support clsact filters or rejects the filter, or if pinning fails.
pub(crate) fn attach(
    program: &mut SchedClassifier,
    placement: InterfaceProgram,
    interface: &str,
    directory: &Path,
) -> Result<bool, DatapathError> {
    let InterfaceProgram { name, hook } = placement;
    let attach_error = |source| match source {
        // `ENOENT` means that the kernel lacks a module that clsact filters need.
        ProgramError::TcError(error) if errno(&error) == Some(libc::ENOENT) => {
            DatapathError::NoClsact {
                program: name,
                interface: interface.to_owned(),
            }
        }
        source => DatapathError::Attach {
            program: name,
            target: interface.to_owned(),
            source,
        },
    };

    let interface = interface_name(interface);

    // Filters need a clsact qdisc, so add the qdisc unless the interface already has it.
    if let Err(error) = tc::qdisc_add_clsact(&interface)
        && errno(&error) != Some(libc::EEXIST)
    {
        return Err(attach_error(error.into()));
    }

    // Try to replace the program of an existing filter, and create the filter if there is none.
    let priority = priority(placement);
    let existing_filter =
        SchedClassifierLink::attached(&interface, hook.into(), priority, HANDLE, None);
    let existing_filter =
        existing_filter.map_err(|error| attach_error(TcError::IoError(error).into()))?;
    let (id, is_new) = match program.attach_to_link(existing_filter) {
        Err(ProgramError::TcError(error)) if errno(&error) == Some(libc::ENOENT) => {
            let options = NlOptions {
                priority,
                handle: HANDLE,
                classid: None,
            };
            let place = TcAttach::Netlink {
                parent: hook.into(),
                options,
            };
            let id = program.attach(&interface, place).map_err(attach_error)?;
            (id, true)
        }
        replaced => (replaced.map_err(attach_error)?, false),
    };

    // Leak the link handle, because dropping it would delete the filter.
    std::mem::forget(program.take_link(id).map_err(attach_error)?);

    let path = marker(directory, name);
    remove_pin(&path)?;
    program.pin(&path).map_err(|source| DatapathError::Pin {
        path: path.clone(),
        source,
    })?;
    Ok(is_new)
}

/// Deletes the tc filters that a newer Landbridge version left on the interface whose pins are in
/// `directory`. These filters are recognized by priorities that this version does not use.
pub(crate) fn detach_unknown(directory: &Path) {
    let Some(interface) = existing_interface(directory) else {
        return;
    };

    for position in (-MAX_POSITION..=MAX_POSITION).filter(|position| !POSITIONS.contains(position))
    {
        for hook in [TcAttachType::Ingress, TcAttachType::Egress] {
            let filter = SchedClassifierLink::attached(
                &interface_name(&interface),
                hook.into(),
                PRIORITY.saturating_add_signed(position),
                HANDLE,
                None,
            );
            // Ignore a failed deletion, because most of the tc priorities tried here have no
            // filter.
            drop(filter.map(SchedClassifierLink::detach));
        }
    }
}

/// Deletes a program's tc filter and the marker pin that records the filter. Does nothing if the
/// marker pin does not exist.
///
/// # Errors
/// [`DatapathError::Detach`], or [`DatapathError::Directory`] for the marker.
pub(crate) fn detach(program: InterfaceProgram, directory: &Path) -> Result<(), DatapathError> {
    let InterfaceProgram { name, hook } = program;
    let path = marker(directory, name);
    if !path.exists() {
        return Ok(());
    }

    // If the interface is gone, the kernel has already deleted the filter along with it.
    if let Some(interface) = existing_interface(directory) {
        let detach_error = |source: ProgramError| DatapathError::Detach {
            program: name,
            interface: interface.clone(),
            source: Box::new(source),
        };

        let filter = SchedClassifierLink::attached(
            &interface_name(&interface),
            hook.into(),
            priority(program),
            HANDLE,
            None,
        );
        let filter = filter.map_err(|error| detach_error(TcError::IoError(error).into()))?;
        match filter.detach() {
            Err(ProgramError::NetlinkError(error))
                if error.raw_os_error() == Some(libc::ENOENT) => {}
            outcome => outcome.map_err(detach_error)?,
        }
    }

    remove_pin(&path)
}

fn errno(error: &TcError) -> Option<i32> {
    match error {
        TcError::NetlinkError(error) => error.raw_os_error(),
        TcError::IoError(error) => error.raw_os_error(),
        TcError::AlreadyAttached => Some(libc::EEXIST),
        _ => None,
    }
}
