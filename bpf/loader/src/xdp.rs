//! Attaches the XDP program to the drivers of the uplinks.

use std::io;
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::programs::{Program, ProgramError, XdpMode};

use crate::error::DatapathError;
use crate::hooks::{interface_directory, interface_name, pin, remove_others, replace_pinned};
use crate::link;

/// The name of the XDP program, and of the pin of its link.
pub(crate) const ACTIVE: &str = "xdp_uplink";
/// The name of an XDP program that passes every packet on. It replaces the [normal program](ACTIVE)
/// during fault injection, so that no packet bypasses the tc programs.
pub(crate) const PAUSED: &str = "xdp_paused";

/// The reason why the datapath's XDP program could not be attached to an interface.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum XdpRefusal {
    #[error("another XDP program is attached")]
    Taken,
    #[error("its driver has no native XDP, or not with these offloads")]
    Unsupported,
    #[error("its driver refuses XDP with this MTU or number of queues ({0})")]
    Settings(String),
}

/// The name of each uplink, with the result of attaching the XDP program to it.
pub type XdpInterfaces = Vec<(String, Result<(), XdpRefusal>)>;

/// Attaches the XDP `program` to `interfaces`, and detaches it from all other interfaces. The links
/// are pinned below `links`. An interface that rejects the program is left unchanged.
pub(crate) fn attach_all(
    object: &mut Ebpf,
    program: &'static str,
    links: &Path,
    interfaces: &[String],
) -> Result<XdpInterfaces, DatapathError> {
    let mut results = Vec::new();
    let mut kept_directories = Vec::new();
    for interface in interfaces {
        let directory = interface_directory(links, interface)?;
        let result = attach(object, program, interface, directory.join(ACTIVE))?;
        if result.is_ok() {
            kept_directories.push(directory);
        }
        results.push((interface.clone(), result));
    }

    detach_others(links, &kept_directories)?;
    Ok(results)
}

/// Detaches the XDP program from every interface whose link directory is not in `kept_directories`.
pub(crate) fn detach_others(
    links: &Path,
    kept_directories: &[PathBuf],
) -> Result<(), DatapathError> {
    for directory in crate::hooks::directories(links)?
        .into_iter()
        .filter(|directory| !kept_directories.contains(directory))
    {
        // Ignore a failure to detach the link, because deleting its pin detaches the program too.
        let _ = link::detach(&directory.join(ACTIVE));
    }
    remove_others(links, kept_directories, &[])
}

/// Attaches or replaces the XDP program of one interface, and pins the link at `path`. The inner
/// error means that the interface refused the program, which is not fatal.
fn attach(
    object: &mut Ebpf,
    name: &'static str,
    interface: &str,
    path: PathBuf,
) -> Result<Result<(), XdpRefusal>, DatapathError> {
    let attach_error = |source| DatapathError::Attach {
        program: name,
        target: interface.to_owned(),
        source,
    };
    let Some(Program::Xdp(program)) = object.program_mut(name) else {
        return Err(DatapathError::Missing(name));
    };

    if replace_pinned(&path, name, program.fd().map_err(attach_error)?)? {
        return Ok(Ok(()));
    }

    let id = match program.attach(&interface_name(interface), XdpMode::Driver) {
        Ok(id) => id,
        Err(ProgramError::SyscallError(error)) => return Ok(Err(refusal(&error.io_error))),
        // After `EINVAL`, aya retries through netlink, whose error includes the driver's reason.
        // Pass that reason on.
        Err(ProgramError::XdpError(aya::programs::XdpError::NetlinkError(error))) => {
            return Ok(Err(XdpRefusal::Settings(error.to_string())));
        }
        Err(error) => return Err(attach_error(error)),
    };

    let link = program.take_link(id).map_err(attach_error)?;
    let fd_link = link.try_into().map_err(|source| DatapathError::Link {
        program: name,
        source,
    })?;
    pin(fd_link, path)?;
    Ok(Ok(()))
}

fn refusal(error: &io::Error) -> XdpRefusal {
    match error.raw_os_error() {
        Some(libc::EBUSY | libc::EEXIST) => XdpRefusal::Taken,
        Some(libc::EOPNOTSUPP) => XdpRefusal::Unsupported,
        _ => XdpRefusal::Settings(error.to_string()),
    }
}
