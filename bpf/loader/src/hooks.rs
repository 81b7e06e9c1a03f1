//! Attaches programs to interfaces and to the cgroup, and pins their links.
//!
//! If a link is already pinned, its program is replaced atomically. A new link is created only if
//! none is pinned, or if the pinned link's interface or cgroup no longer exists. A hook therefore
//! always runs exactly one version of a program, except for a moment during a switch between tcx
//! links and [`clsact`](crate::clsact) filters.

use std::ffi::CString;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::path::{Path, PathBuf};

use aya::Ebpf;
use aya::maps::SockMap;
use aya::programs::links::FdLink;
use aya::programs::tc::TcAttach;
use aya::programs::{
    CgroupAttachMode, LinkOrder, Program, ProgramError, SchedClassifier, TcAttachType,
};
use landbridge_bpf_maps::{NodeConfig, Step};
use rustix::ioctl::{Opcode, Updater, ioctl};
use rustix::net::{AddressFamily, SocketType, netdevice, socket};

use crate::clsact;
use crate::error::{DatapathError, MapError};
use crate::kernel_features;
use crate::link::{self, replace_program};
use crate::verifier::Rejection;
use crate::xdp;

/// The socket programs, which are attached to the node's root cgroup.
pub(crate) const SOCKET_PROGRAMS: [&str; 12] = [
    "bind4",
    "bind6",
    "connect4",
    "connect6",
    "sendmsg4",
    "sendmsg6",
    "recvmsg4",
    "recvmsg6",
    "getpeername4",
    "getpeername6",
    "sock_release",
    "tcp_events",
];
/// The tc programs that are attached to the tunnel interface.
pub(crate) const OVERLAY_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("from_overlay"),
    InterfaceProgram::egress("to_overlay"),
];
/// The programs that translate the addresses of peers. They are attached to the tunnel interface
/// while any peer has an alias, and enclose all its other programs.
pub(crate) const ALIAS_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("alias_in"),
    InterfaceProgram::egress("alias_out"),
];
/// The tc programs that are attached to the uplinks, which lead to other nodes and external hosts.
pub(crate) const UPLINK_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("from_uplink"),
    InterfaceProgram::egress("to_uplink"),
];
/// The programs for [uplinks without Ethernet headers](is_raw_ip). They add a temporary Ethernet
/// header to each packet, which the other programs expect.
///
/// No packet may leave with that header, so the programs are attached in this order and detached in
/// reverse order.
pub(crate) const RAW_IP_PROGRAMS: [InterfaceProgram; 3] = [
    InterfaceProgram::egress("raw_ip_send"),
    InterfaceProgram::egress("raw_ip_out"),
    InterfaceProgram::ingress("raw_ip_in"),
];
/// The tc programs that are attached to the node's end of each pod's veth pair.
pub(crate) const ENDPOINT_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("from_pod"),
    InterfaceProgram::egress("to_pod"),
];

/// The program for the veth of a pod with a bandwidth limit. It runs before the endpoint programs.
pub(crate) const PACING_PROGRAMS: [InterfaceProgram; 1] = [InterfaceProgram::ingress("pace")];

/// The program that keeps BFD sessions up while the agent is away. It is attached to the uplinks
/// while the node has such sessions, and runs last.
pub(crate) const BFD_PROGRAMS: [InterfaceProgram; 1] = [InterfaceProgram::ingress("bfd_stand_in")];

/// The host firewall programs, which are attached to the tunnel, uplink and pod interfaces while a
/// host policy selects the node. They run closest to the network stack.
pub(crate) const HOST_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::egress("from_host"),
    InterfaceProgram::ingress("to_host"),
];

/// The tc programs that are attached to the WireGuard interface.
pub(crate) const WIREGUARD_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("from_wireguard"),
    InterfaceProgram::egress("stop_loop"),
];
/// The programs that drop unencrypted packets. They are attached while traffic with any node must
/// be encrypted. The first two are for the tunnel interface, and the last two are for the uplinks.
pub(crate) const GUARD_PROGRAMS: [InterfaceProgram; 4] = [
    InterfaceProgram::ingress("require_decrypted"),
    WIREGUARD_PROGRAMS[1],
    InterfaceProgram::egress("refuse_plain"),
    InterfaceProgram::ingress("require_tunnel"),
];
/// The number of programs at the start of [`GUARD_PROGRAMS`] that are for the tunnel interface.
pub(crate) const OVERLAY_GUARD_COUNT: usize = 2;

/// The fault injection programs, which are attached to the interfaces to other nodes during a drill.
/// They run before the tunnel and uplink programs.
pub(crate) const FAULT_PROGRAMS: [InterfaceProgram; 2] = [
    InterfaceProgram::ingress("fault_in"),
    InterfaceProgram::egress("fault_out"),
];

/// The program for the interface through which the agent reinjects the packets that fault injection
/// has delayed.
pub(crate) const DELAY_PROGRAMS: [InterfaceProgram; 1] =
    [InterfaceProgram::ingress("fault_release")];

/// The names of the BPF program that steers connections to the proxy's listener, and of its map.
const LISTENER_PROGRAM: &str = "to_listener";
const LISTENER_MAP: &str = "PROXY_LISTENER";

/// A tc program and the hook at which it runs.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct InterfaceProgram {
    pub(crate) name: &'static str,
    pub(crate) hook: TcAttachType,
}

impl InterfaceProgram {
    const fn ingress(name: &'static str) -> Self {
        Self {
            name,
            hook: TcAttachType::Ingress,
        }
    }

    const fn egress(name: &'static str) -> Self {
        Self {
            name,
            hook: TcAttachType::Egress,
        }
    }
}

/// How programs are attached to interfaces.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attachment {
    /// Programs are attached with tcx links, which require Linux 6.6 or newer.
    Tcx,
    /// Programs are attached as filters of a clsact qdisc, for kernels without tcx links.
    Clsact,
}

/// Loads all programs except the fault injection programs into the kernel, without attaching them.
pub(crate) fn load_programs(object: &mut Ebpf, config: &NodeConfig) -> Result<(), DatapathError> {
    let interface_programs = [
        OVERLAY_PROGRAMS,
        ALIAS_PROGRAMS,
        UPLINK_PROGRAMS,
        ENDPOINT_PROGRAMS,
        HOST_PROGRAMS,
    ];
    // Add only the first of the WireGuard interface's two programs. The second is already listed in
    // `GUARD_PROGRAMS`, and must not be loaded twice.
    let encryption_programs = GUARD_PROGRAMS.into_iter().chain([WIREGUARD_PROGRAMS[0]]);
    let interface_programs = interface_programs
        .into_iter()
        .flatten()
        .chain(encryption_programs)
        .chain(PACING_PROGRAMS)
        .chain(BFD_PROGRAMS)
        .chain(RAW_IP_PROGRAMS)
        .map(|program| program.name);
    let tail_call_targets = Step::ALL.map(Step::program);

    load(
        object,
        SOCKET_PROGRAMS
            .into_iter()
            .chain(interface_programs)
            .chain(tail_call_targets)
            .chain([LISTENER_PROGRAM]),
    )?;

    if config.flags & NodeConfig::XDP != 0 {
        load(object, [xdp::ACTIVE, xdp::PAUSED].into_iter())?;
    }
    Ok(())
}

/// Loads the fault injection programs.
pub(crate) fn load_faults(object: &mut Ebpf) -> Result<(), DatapathError> {
    load(
        object,
        FAULT_PROGRAMS
            .iter()
            .chain(&DELAY_PROGRAMS)
            .map(|program| program.name),
    )
}

pub(crate) fn load(
    object: &mut Ebpf,
    names: impl Iterator<Item = &'static str>,
) -> Result<(), DatapathError> {
    for name in names {
        let outcome = match object.program_mut(name) {
            Some(Program::SchedClassifier(program)) => program.load(),
            Some(Program::CgroupSockAddr(program)) => program.load(),
            Some(Program::CgroupSock(program)) => program.load(),
            Some(Program::SockOps(program)) => program.load(),
            Some(Program::SkLookup(program)) => program.load(),
            Some(Program::Xdp(program)) => program.load(),
            _ => return Err(DatapathError::Missing(name)),
        };
        outcome.map_err(|error| load_error(name, error))?;
    }
    Ok(())
}

/// Converts the error of loading a program, using the reason in the verifier log if there is one.
fn load_error(name: &'static str, error: ProgramError) -> DatapathError {
    match error {
        ProgramError::LoadError {
            verifier_log,
            io_error,
        } => match Rejection::new(name, kernel_features::release(), &verifier_log.to_string()) {
            Some(rejection) => DatapathError::Rejected(rejection),
            None => DatapathError::Load {
                program: name,
                source: ProgramError::IOError(io_error),
            },
        },
        source => DatapathError::Load {
            program: name,
            source,
        },
    }
}

/// Attaches the socket programs to a cgroup and pins their links below `links`. Deletes links to other
/// cgroups.
pub(crate) fn attach_cgroup(
    object: &mut Ebpf,
    links: &Path,
    cgroup: &Path,
) -> Result<(), DatapathError> {
    let cgroup_error = |source| DatapathError::Cgroup {
        path: cgroup.to_owned(),
        source,
    };
    let file = File::open(cgroup).map_err(cgroup_error)?;

    // Name the link directory after the cgroup ID, which is the cgroup directory's inode number.
    let cgroup_id = rustix::fs::fstat(&file)
        .map_err(|error| cgroup_error(error.into()))?
        .st_ino;
    let directory = links.join(cgroup_id.to_string());
    create_directory(&directory)?;

    for name in SOCKET_PROGRAMS {
        let attach_failure = |source| DatapathError::Attach {
            program: name,
            target: cgroup.display().to_string(),
            source,
        };
        let path = directory.join(name);
        let program = object
            .program_mut(name)
            .ok_or(DatapathError::Missing(name))?;

        let was_replaced = replace_pinned(&path, name, program.fd().map_err(attach_failure)?)?;
        if !was_replaced {
            pin(create_cgroup_link(program, name, &file, cgroup)?, path)?;
        }
    }

    remove_others(links, &[directory], &[])
}

/// Attaches a socket program to the open `cgroup` directory, and returns the new link. `name` and
/// `cgroup_path` are used only in errors.
fn create_cgroup_link(
    program: &mut Program,
    name: &'static str,
    cgroup: &File,
    cgroup_path: &Path,
) -> Result<FdLink, DatapathError> {
    let attach_failure = attach_error(name, cgroup_path);
    let link_error = |source| DatapathError::Link {
        program: name,
        source,
    };

    // The kernel accepts only the `Single` attach mode for links. Despite that name, a link always
    // allows other programs on the same cgroup.
    let mode = CgroupAttachMode::Single;

    // The match arms are identical, because aya has no common trait for attaching these program
    // types.
    match program {
        Program::CgroupSockAddr(program) => {
            let link_id = program.attach(cgroup, mode).map_err(&attach_failure)?;
            let link = program.take_link(link_id).map_err(&attach_failure)?;
            link.try_into().map_err(link_error)
        }
        Program::CgroupSock(program) => {
            let link_id = program.attach(cgroup, mode).map_err(&attach_failure)?;
            let link = program.take_link(link_id).map_err(&attach_failure)?;
            link.try_into().map_err(link_error)
        }
        Program::SockOps(program) => {
            let link_id = program.attach(cgroup, mode).map_err(&attach_failure)?;
            let link = program.take_link(link_id).map_err(&attach_failure)?;
            link.try_into().map_err(link_error)
        }
        _ => Err(DatapathError::Missing(name)),
    }
}

/// Makes `listener` accept all TCP connections in a network namespace. The link is pinned in
/// `directory`, replacing any earlier link.
pub(crate) fn attach_listener(
    object: &mut Ebpf,
    directory: &Path,
    namespace: BorrowedFd<'_>,
    listener: BorrowedFd<'_>,
) -> Result<(), DatapathError> {
    let map = object
        .map_mut(LISTENER_MAP)
        .ok_or(DatapathError::Missing(LISTENER_MAP))?;
    let written = SockMap::try_from(map).and_then(|mut map| map.set(0, &listener, 0));
    written.map_err(|source| MapError::writing(LISTENER_MAP, 1, source))?;

    let Some(Program::SkLookup(program)) = object.program_mut(LISTENER_PROGRAM) else {
        return Err(DatapathError::Missing(LISTENER_PROGRAM));
    };
    let attach_failure = attach_error(LISTENER_PROGRAM, Path::new("the namespace of the proxy"));
    let id = program.attach(namespace).map_err(&attach_failure)?;
    let link = program.take_link(id).map_err(&attach_failure)?;

    create_directory(directory)?;
    remove_pin(&directory.join(LISTENER_PROGRAM))?;
    pin(link.into(), directory.join(LISTENER_PROGRAM))
}

/// Attaches programs to an interface and pins their links in a subdirectory of `links`, which is returned.
///
/// After an error, the programs that this call has attached are detached again.
pub(crate) fn attach_interface(
    object: &mut Ebpf,
    links: &Path,
    interface: &str,
    programs: &[InterfaceProgram],
    attachment: Attachment,
) -> Result<PathBuf, DatapathError> {
    let directory = interface_directory(links, interface)?;

    let mut new_programs = Vec::new();
    for program in programs {
        match attach_classifier(object, *program, interface, &directory, attachment) {
            Ok(true) => new_programs.push(*program),
            Ok(false) => {}
            Err(error) => {
                for program in new_programs.into_iter().rev() {
                    // Report the attach error, even if the cleanup fails too.
                    let _ = detach_classifier(program, &directory);
                }
                return Err(error);
            }
        }
    }
    Ok(directory)
}

/// Upgrades `programs` to the newly loaded version on every interface that has a directory of
/// pinned links below `links`. Deletes the directories of interfaces that no longer exist.
pub(crate) fn refresh(
    object: &mut Ebpf,
    links: &Path,
    programs: &[InterfaceProgram],
    attachment: Attachment,
) -> Result<(), DatapathError> {
    for directory in directories(links)? {
        let mut has_programs = false;
        for program in programs {
            has_programs |= refresh_classifier(object, *program, &directory, attachment)?;
        }
        if !has_programs {
            remove_directory(&directory)?;
        }
    }
    Ok(())
}

/// Replaces an attached tc program with the newly loaded version. Returns false if the program is
/// not attached.
pub(crate) fn refresh_classifier(
    object: &mut Ebpf,
    program: InterfaceProgram,
    directory: &Path,
    attachment: Attachment,
) -> Result<bool, DatapathError> {
    let name = program.name;
    let link = directory.join(name);
    let is_link = link.exists();

    if is_link && attachment == Attachment::Tcx {
        return replace_pinned(
            &link,
            name,
            classifier(object, name)?
                .fd()
                .map_err(attach_error(name, directory))?,
        );
    }

    if !is_link && !clsact::marker(directory, name).exists() {
        return Ok(false);
    }

    // Look up the interface name, which is needed to replace a clsact filter, or to switch between
    // clsact filters and tcx links.
    let Some(interface) = existing_interface(directory) else {
        return Ok(false);
    };
    attach_classifier(object, program, &interface, directory, attachment).map(|_| true)
}

fn classifier<'a>(
    object: &'a mut Ebpf,
    name: &'static str,
) -> Result<&'a mut SchedClassifier, DatapathError> {
    match object.program_mut(name) {
        Some(Program::SchedClassifier(program)) => Ok(program),
        _ => Err(DatapathError::Missing(name)),
    }
}

fn attach_error(program: &'static str, target: &Path) -> impl Fn(ProgramError) -> DatapathError {
    move |source| DatapathError::Attach {
        program,
        target: target.display().to_string(),
        source,
    }
}

/// Attaches a program, or replaces its attached version. Returns true if the attachment is new.
///
/// Attaching a tcx link removes the program's clsact filter, and vice versa.
fn attach_classifier(
    object: &mut Ebpf,
    program: InterfaceProgram,
    interface: &str,
    directory: &Path,
    attachment: Attachment,
) -> Result<bool, DatapathError> {
    let name = program.name;
    let link = directory.join(name);
    let relative_places = relative_places(object, program)?;
    let loaded_program = classifier(object, name)?;

    if attachment == Attachment::Clsact {
        let is_new = clsact::attach(loaded_program, program, interface, directory)?;
        remove_pin(&link)?;
        return Ok(is_new);
    }

    let attach_failure = attach_error(name, Path::new(interface));
    let is_new = !replace_pinned(&link, name, loaded_program.fd().map_err(&attach_failure)?)?;
    if is_new {
        let new_link = create_tcx_link(loaded_program, program, interface, relative_places)?;
        pin(new_link, link)?;
    }

    clsact::detach(program, directory)?;
    Ok(is_new)
}

/// Converts the name of an interface for the kernel. A name with a zero byte becomes the empty name,
/// which no interface has either.
pub(crate) fn interface_name(name: &str) -> CString {
    CString::new(name).unwrap_or_default()
}

/// Attaches a program to an interface with a new tcx link, and returns the link.
///
/// The link is inserted at the first of `relative_places` that the kernel accepts. The kernel
/// rejects a place next to a program that is not attached to the interface. If it rejects all
/// places, the link goes to the start or the end of the hook.
fn create_tcx_link(
    loaded_program: &mut SchedClassifier,
    program: InterfaceProgram,
    interface: &str,
    relative_places: Vec<LinkOrder>,
) -> Result<FdLink, DatapathError> {
    let InterfaceProgram { name, hook } = program;
    let attach_failure = attach_error(name, Path::new(interface));
    let interface = interface_name(interface);
    let mut attach = |order| {
        let place = TcAttach::Tcx {
            attach_type: hook,
            order,
        };
        loaded_program.attach(&interface, place)
    };

    // The programs in `RAW_IP_PROGRAMS` add and remove a temporary Ethernet header on interfaces
    // that have none. Insert them at the start of the hook, so that no third-party program runs
    // between them and sees that header.
    let comes_first = position(program) < 0 || RAW_IP_PROGRAMS.contains(&program);
    let link_id = match relative_places
        .into_iter()
        .find_map(|place| attach(place).ok())
    {
        Some(link_id) => link_id,
        None if comes_first => attach(LinkOrder::first()).map_err(&attach_failure)?,
        None => attach(LinkOrder::last()).map_err(&attach_failure)?,
    };

    let link = loaded_program.take_link(link_id).map_err(&attach_failure)?;
    link.try_into().map_err(|source| DatapathError::Link {
        program: name,
        source,
    })
}

/// Returns where to insert a program's tcx link relative to other programs, in order of preference.
/// Each place is valid only if the other program is attached to the interface.
fn relative_places(
    object: &mut Ebpf,
    program: InterfaceProgram,
) -> Result<Vec<LinkOrder>, DatapathError> {
    let InterfaceProgram { name, hook } = program;
    let neighbours: &[&'static str] = match name {
        "fault_out" => &["from_host", "raw_ip_out"],
        "from_host" | "refuse_plain" => &["raw_ip_out"],
        "fault_in" => &["raw_ip_in", "alias_in"],
        "require_tunnel" => &["raw_ip_in"],
        "require_decrypted" => &["alias_in"],
        "to_host" => &["bfd_stand_in"],
        "to_overlay" => &["alias_out"],
        "to_uplink" => &["raw_ip_send"],
        _ => &[],
    };

    let mut places = Vec::new();
    for &neighbour in neighbours {
        let loaded_program = classifier(object, neighbour)?;
        let neighbour_position = position(InterfaceProgram {
            name: neighbour,
            hook,
        });
        let place = if neighbour_position < position(program) {
            LinkOrder::after_program(loaded_program)
        } else {
            LinkOrder::before_program(loaded_program)
        };
        places.push(place.map_err(|_| DatapathError::Missing(neighbour))?);
    }
    Ok(places)
}

/// The range of the numbers that order the programs at a tc hook (see [`position`]). Give a new
/// program a number outside this range, and extend the range. After a rollback, the older agent
/// then finds the program's clsact filter outside its own range, and deletes it.
pub(crate) const POSITIONS: std::ops::RangeInclusive<i16> = -6..=4;

/// Returns the position of a program at its hook. Programs with lower positions run first.
///
/// An outgoing packet must pass the host firewall before fault injection delays the packet.
pub(crate) fn position(program: InterfaceProgram) -> i16 {
    match program.name {
        "alias_in" => -6,
        "raw_ip_in" | "raw_ip_out" => -5,
        "pace" => -4,
        "require_decrypted" | "require_tunnel" | "refuse_plain" | "stop_loop" => -3,
        "from_host" => -2,
        "fault_in" | "fault_out" => -1,
        "to_host" => 1,
        "raw_ip_send" => 2,
        "alias_out" => 3,
        "bfd_stand_in" => 4,
        _ => 0,
    }
}

/// Detaches a tc program, whether it is attached as a clsact filter or with a tcx link.
fn detach_classifier(program: InterfaceProgram, directory: &Path) -> Result<(), DatapathError> {
    clsact::detach(program, directory)?;
    let link = directory.join(program.name);
    // Ignore a failure to detach the link, because deleting its pin detaches the program too.
    let _ = link::detach(&link);
    remove_pin(&link)
}

/// Replaces the program of the link that is pinned at `path`. Returns false if no link is pinned.
///
/// A link whose interface or cgroup no longer exists is deleted.
pub(crate) fn replace_pinned(
    path: &Path,
    name: &'static str,
    program: impl AsFd,
) -> Result<bool, DatapathError> {
    let failed = |source| DatapathError::Replace {
        program: name,
        path: path.to_owned(),
        source,
    };
    match replace_program(path, program.as_fd()) {
        Ok(()) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) if error.raw_os_error() == Some(libc::ENOLINK) => {
            fs::remove_file(path).map_err(failed)?;
            Ok(false)
        }
        Err(error) => Err(failed(error)),
    }
}

pub(crate) fn pin(link: FdLink, path: PathBuf) -> Result<(), DatapathError> {
    link.pin(&path)
        .map(drop)
        .map_err(|source| DatapathError::Pin { path, source })
}

/// Index of an interface in the network namespace of the calling thread.
pub(crate) fn index_of(interface: &str) -> Result<u32, DatapathError> {
    query_interface(interface, |socket| {
        netdevice::name_to_index(socket, interface)
    })
}

/// Queries a network interface with an ioctl. The temporary socket that is passed to `query` only
/// determines the network namespace.
fn query_interface<T>(
    interface: &str,
    query: impl FnOnce(OwnedFd) -> rustix::io::Result<T>,
) -> Result<T, DatapathError> {
    socket(AddressFamily::INET, SocketType::DGRAM, None)
        .and_then(query)
        .map_err(|error| DatapathError::NoInterface {
            interface: interface.to_owned(),
            source: error.into(),
        })
}

/// Whether the packets of an interface begin with their IP header. That is the case for WireGuard and TUN devices.
#[expect(unsafe_code, reason = "rustix has no SIOCGIFHWADDR")]
pub(crate) fn is_raw_ip(interface: &str) -> Result<bool, DatapathError> {
    /// The kernel's `struct ifreq`, in the variant that holds an interface's hardware address.
    #[derive(Default)]
    #[repr(C)]
    struct Request {
        name: [u8; 16],
        hardware_type: u16,
        address: [u8; 22],
    }
    const SIOCGIFHWADDR: Opcode = 0x8927;

    let mut request = Request::default();
    for (place, byte) in request.name.iter_mut().zip(interface.bytes()) {
        *place = byte;
    }
    query_interface(interface, |socket| {
        // SAFETY: this request reads and writes an `ifreq`, and the struct has its layout.
        unsafe { ioctl(socket, Updater::<SIOCGIFHWADDR, _>::new(&mut request)) }
    })?;

    Ok(request.hardware_type == libc::ARPHRD_NONE)
}

/// Creates the subdirectory of `links` in which an interface's BPF links are pinned.
pub(crate) fn interface_directory(links: &Path, interface: &str) -> Result<PathBuf, DatapathError> {
    let directory = links.join(directory_name(interface, index_of(interface)?));
    create_directory(&directory).map(|()| directory)
}

/// Returns the name of the directory in which an interface's links are pinned.
///
/// A bpf filesystem does not allow dots in names. Dots are replaced with colons, which cannot occur
/// in interface names.
pub(crate) fn directory_name(interface: &str, index: u32) -> String {
    format!("{}@{index}", interface.replace('.', ":"))
}

/// Parses the interface name and index from the name of a directory of pinned links.
pub(crate) fn interface_of(directory: &Path) -> Option<(String, u32)> {
    let (name, index) = directory.file_name()?.to_str()?.rsplit_once('@')?;
    Some((name.replace(':', "."), index.parse().ok()?))
}

/// Lists the subdirectories of `path`. The list is empty if `path` does not exist.
pub(crate) fn directories(path: &Path) -> Result<Vec<PathBuf>, DatapathError> {
    let failed = |source| DatapathError::Directory {
        action: "read",
        path: path.to_owned(),
        source,
    };
    let entries = match fs::read_dir(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries.map_err(failed)?,
    };
    entries
        .map(|entry| entry.map(|entry| entry.path()).map_err(failed))
        .collect()
}

pub(crate) fn create_directory(path: &Path) -> Result<(), DatapathError> {
    fs::create_dir_all(path).map_err(|source| DatapathError::Directory {
        action: "create",
        path: path.to_owned(),
        source,
    })
}

/// Returns the name of the interface that a link directory belongs to, or `None` if no interface
/// with that name and index exists anymore.
pub(crate) fn existing_interface(directory: &Path) -> Option<String> {
    let (name, index) = interface_of(directory)?;
    let current_index = index_of(&name).ok()?;
    (current_index == index).then_some(name)
}

/// Whether a program is attached, according to the pins for tcx links and clsact filters in
/// `directory`.
pub(crate) fn is_attached(program: InterfaceProgram, directory: &Path) -> bool {
    directory.join(program.name).exists() || clsact::marker(directory, program.name).exists()
}

/// Detaches an interface's programs in reverse order, and deletes its directory of pinned links.
pub(crate) fn remove_interface(
    directory: &Path,
    programs: &[InterfaceProgram],
) -> Result<(), DatapathError> {
    programs
        .iter()
        .rev()
        .try_for_each(|program| detach_classifier(*program, directory))?;
    remove_directory(directory)
}

/// Deletes a pin if it exists.
pub(crate) fn remove_pin(path: &Path) -> Result<(), DatapathError> {
    match fs::remove_file(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DatapathError::Directory {
            action: "delete",
            path: path.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

/// Deletes a directory with pins. This detaches the programs of its links.
pub(crate) fn remove_directory(path: &Path) -> Result<(), DatapathError> {
    match fs::remove_dir_all(path) {
        Err(source) if source.kind() != io::ErrorKind::NotFound => Err(DatapathError::Directory {
            action: "delete",
            path: path.to_owned(),
            source,
        }),
        _ => Ok(()),
    }
}

/// Deletes all subdirectories of `links` except `kept`, and detaches their programs.
pub(crate) fn remove_others(
    links: &Path,
    kept: &[PathBuf],
    programs: &[InterfaceProgram],
) -> Result<(), DatapathError> {
    for directory in directories(links)? {
        if !kept.contains(&directory) {
            remove_interface(&directory, programs)?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn directory_names_can_be_converted_back_to_interfaces() {
        for name in ["lxc1", "eth0.100", "a@b"] {
            let directory = directory_name(name, 7);
            assert!(!directory.contains('.'));
            assert_eq!(
                interface_of(&Path::new("/x").join(directory)),
                Some((name.to_owned(), 7))
            );
        }
    }
}
