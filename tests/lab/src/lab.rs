//! Builds a lab, and removes it.

use std::ffi::OsString;
use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, PoisonError};

use serde::Serialize;

use crate::address::ClusterAddresses;
use crate::error::{IoContext, LabError};
use crate::keeper::Keeper;
use crate::link::{LinkPlan, RelayProgram};
use crate::namespace::{self, Namespace};
use crate::record::{self, LabFolder, Ownership, Record, Registry};
use crate::relay::RelayThreads;
use crate::relay::engine::RelayPlace;
use crate::signal::{self, Remove};
use crate::topology::{HostPlan, Place, Topology};
use crate::{
    ClusterSpec, Host, LabName, LabSpec, Lifetime, Link, cgroup, preflight, removal, wiring,
};

/// A running lab. If it is owned, dropping this removes it. If it is kept, it stays.
pub struct Lab {
    spec: LabSpec,
    topology: Topology,
    namespaces: Vec<Namespace>,
    cgroup: PathBuf,
    folder: LabFolder,
    data: PathBuf,
    life: Life,
}

/// The lifetime of the lab, with the relays of its links.
enum Life {
    Owned(Arc<OwnedLab>),
    Kept { relay_command: Vec<OsString> },
}

/// Removed by the destructor of [`Lab`] or by a signal, whichever comes first.
struct OwnedLab {
    name: LabName,
    relays: RelayThreads,
    /// Locked while the lab is built and while it is removed. `None` after the removal.
    ownership: Mutex<Option<Ownership>>,
}

/// An element of [`list`].
#[derive(Debug, Serialize)]
pub struct LabSummary {
    pub name: LabName,
    pub clusters: Vec<String>,
    /// The number of nodes of all clusters.
    pub nodes: usize,
    /// The number of pods of all clusters.
    pub pods: usize,
    pub state: LabState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum LabState {
    /// Stays until it is removed by name.
    Kept,
    /// Ends with the process that started it.
    Owned,
    /// Its process was killed. [`crate::remove_stale`] removes it.
    Stale,
}

/// Returns the labs of this machine, sorted by name.
///
/// # Errors
/// [`LabError::Missing`] if the caller is not root, [`LabError::BadRecord`].
pub fn list() -> Result<Vec<LabSummary>, LabError> {
    preflight::require_root()?;
    let registry = Registry::lock()?;
    let mut labs = Vec::new();
    for name in record::names()? {
        // The record is missing while a lab is being built.
        let Some(record) = LabFolder::of(&name).read()? else {
            continue;
        };
        let state = if record.is_kept_now() {
            LabState::Kept
        } else if registry.own(&name).is_ok() {
            LabState::Stale
        } else {
            LabState::Owned
        };
        let clusters = &record.spec.clusters;
        let nodes = |cluster: &ClusterSpec| usize::from(cluster.nodes);
        labs.push(LabSummary {
            name,
            clusters: clusters
                .iter()
                .map(|cluster| cluster.name.clone())
                .collect(),
            nodes: clusters.iter().map(nodes).sum(),
            pods: clusters
                .iter()
                .map(|cluster| nodes(cluster) * usize::from(cluster.pods_per_node))
                .sum(),
            state,
        });
    }
    Ok(labs)
}

/// Returns the data folder of a kept lab, or `None` if there is no such lab.
///
/// # Errors
/// [`LabError::BadRecord`], or [`LabError::Io`] if the caller may not read it.
pub fn data_of_kept(name: &LabName) -> Result<Option<PathBuf>, LabError> {
    Ok(LabFolder::of(name)
        .read()?
        .filter(Record::is_kept_now)
        .and_then(|record| record.data))
}

impl Lab {
    /// Builds an owned lab.
    ///
    /// # Errors
    /// Any [`LabError`]. A failed start leaves nothing behind.
    pub fn start(spec: LabSpec) -> Result<Self, LabError> {
        spec.validate()?;
        preflight::require_all()?;
        let cgroup = cgroup::lab_folder(&spec.name).ok_or(crate::MissingCapability::CgroupV2)?;
        let signals_wait = signal::begin()
            .context(|| "watch for signals".to_owned())?
            .ok_or(LabError::Interrupted)?;
        let (folder, ownership) = {
            let registry = Registry::lock()?;
            namespace::prepare_folder()?;
            registry.create(&spec.name)?
        };
        let owned = Arc::new(OwnedLab {
            name: spec.name.clone(),
            relays: RelayThreads::default(),
            ownership: Mutex::new(Some(ownership)),
        });
        let guard = OwnedGuard::new(Arc::clone(&owned));
        drop(signals_wait);
        let topology = Topology::plan(&spec);
        let (namespaces, data) = {
            let _ownership = owned
                .ownership
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            let mut record = Record::new(spec.clone());
            folder.write(&record)?;
            let data = folder.create_data(&mut record)?;
            (build(&spec.name, &topology, &folder, &cgroup)?, data)
        };
        let life = Life::Owned(guard.into_owned());
        Ok(Self {
            spec,
            topology,
            namespaces,
            cgroup,
            folder,
            data,
            life,
        })
    }

    /// Builds an owned or a kept lab.
    ///
    /// # Errors
    /// Any [`LabError`]. A failed start leaves nothing behind.
    pub fn start_with(spec: LabSpec, lifetime: Lifetime) -> Result<Self, LabError> {
        let lab = Self::start(spec)?;
        match lifetime {
            Lifetime::Owned => Ok(lab),
            Lifetime::Kept {
                relay_command,
                keeper,
            } => lab.keep(relay_command, keeper),
        }
    }

    /// Lets an owned lab outlive this process, until it is removed by name. See [`Lifetime::Kept`].
    ///
    /// # Errors
    /// [`LabError::NoSuchProcess`], or [`LabError::Interrupted`] if a signal has arrived. Then the lab is removed.
    pub fn keep(
        mut self,
        relay_command: Vec<OsString>,
        keeper: Option<u32>,
    ) -> Result<Self, LabError> {
        let Life::Owned(owned) = &self.life else {
            return Ok(self);
        };
        let owned = Arc::clone(owned);
        let keeper = keeper
            .map(|id| Keeper::find(id).ok_or(LabError::NoSuchProcess(id)))
            .transpose()?;
        {
            let mut ownership = owned
                .ownership
                .lock()
                .unwrap_or_else(PoisonError::into_inner);
            // Other processes read the record and then take the lock, both with the registry locked. Between these two
            // changes the lab would look stale, and `remove_stale` would remove it.
            let _registry = Registry::lock()?;
            let record = self
                .folder
                .read()?
                .filter(|_| ownership.is_some() && !signal::is_ending());
            let record = record.ok_or(LabError::Interrupted)?;
            self.folder.write(&Record {
                kept: true,
                keeper,
                ..record
            })?;
            // From now on a signal does not remove it.
            *ownership = None;
        }
        signal::forget(&(owned as Arc<dyn Remove>));
        self.life = Life::Kept { relay_command };
        Ok(self)
    }

    /// Opens a kept lab.
    ///
    /// The first setting of a link runs `relay_command`, with the names of lab and link as additional
    /// arguments. The command has to pass them to [`crate::run_relay_process`].
    ///
    /// # Errors
    /// [`LabError::NoSuchLab`], also for a lab that is owned by a process.
    pub fn open(name: &LabName, relay_command: Vec<OsString>) -> Result<Self, LabError> {
        preflight::require_root()?;
        let folder = LabFolder::of(name);
        let no_such_lab = || LabError::NoSuchLab(name.clone());
        let record = folder
            .read()?
            .filter(Record::is_kept_now)
            .ok_or_else(no_such_lab)?;
        let data = record.data.ok_or_else(no_such_lab)?;
        let topology = Topology::plan(&record.spec);
        let paths = topology
            .hosts
            .iter()
            .map(|host| namespace::path(name, &host.name));
        let namespaces = paths
            .map(|path| Namespace::open(&path))
            .collect::<Result<_, _>>()?;
        let cgroup = cgroup::lab_folder(name).ok_or(crate::MissingCapability::CgroupV2)?;
        let life = Life::Kept { relay_command };
        Ok(Self {
            spec: record.spec,
            topology,
            namespaces,
            cgroup,
            folder,
            data,
            life,
        })
    }

    pub fn spec(&self) -> &LabSpec {
        &self.spec
    }

    /// The lab's folder in `/run/landbridge/lab`, which other programs can find by its name.
    pub fn records(&self) -> &Path {
        self.folder.path()
    }

    /// Makes the cables of a cluster's nodes fit for XDP, as real ones are.
    ///
    /// A veth interface gets packets without checksums. What its program sends back is lost, unless the other end has GRO.
    ///
    /// # Errors
    /// [`LabError`] if there is no such cluster, or ethtool fails.
    pub fn allow_xdp(&self, cluster: &str) -> Result<(), LabError> {
        let switch = self.host(cluster)?;
        let nodes = self
            .spec()
            .clusters
            .iter()
            .find(|spec| spec.name == cluster)
            .map_or(0, |spec| spec.nodes);
        for number in 1..=nodes {
            let output = switch.run(
                "ethtool",
                [
                    "-K",
                    &format!("{cluster}{number}"),
                    "tx",
                    "off",
                    "gro",
                    "on",
                ],
            )?;
            if !output.status.success() {
                let log = String::from_utf8_lossy(&output.stderr).into_owned();
                return Err(LabError::ProgramEnded {
                    program: "ethtool".to_owned(),
                    log,
                });
            }
        }
        Ok(())
    }

    /// The folder with the logs and the data of all programs.
    pub fn data(&self) -> &Path {
        &self.data
    }

    /// The addresses of a cluster, or `None` if the lab does not have it.
    pub fn cluster(&self, name: &str) -> Option<ClusterAddresses> {
        let cluster = self
            .spec
            .clusters
            .iter()
            .find(|cluster| cluster.name == name)?;
        Some(ClusterAddresses::of(cluster))
    }

    /// All hosts: first the router, then for each cluster its switch and its nodes, each followed by its
    /// pods.
    pub fn hosts(&self) -> impl Iterator<Item = Host> {
        (0..self.topology.hosts.len()).map(|position| self.host_at(position))
    }

    /// Finds a host by its name, such as `a1` or `a1p1`.
    ///
    /// # Errors
    /// [`LabError::NoSuchHost`], with the names of all hosts.
    pub fn host(&self, name: &str) -> Result<Host, LabError> {
        let position = self
            .topology
            .hosts
            .iter()
            .position(|host| host.name == name);
        position
            .map(|position| self.host_at(position))
            .ok_or_else(|| LabError::NoSuchHost {
                lab: self.spec.name.clone(),
                host: name.to_owned(),
                known: self
                    .topology
                    .hosts
                    .iter()
                    .map(|host| host.name.as_str())
                    .collect::<Vec<_>>()
                    .join(" "),
            })
    }

    /// Finds a link: by the name of a node its cable to the switch, by the name of a cluster its uplink to
    /// the router.
    ///
    /// # Errors
    /// [`LabError::NoSuchLink`], with the names of all links.
    pub fn link(&self, name: &str) -> Result<Link, LabError> {
        let place = self.relay_place(name)?;
        Ok(match &self.life {
            Life::Owned(owned) => Link::with_threads(place, owned.relays.clone()),
            Life::Kept { relay_command } => Link::with_process(
                place,
                RelayProgram {
                    lab: self.spec.name.clone(),
                    command: relay_command.clone(),
                    folder: self.folder.clone(),
                    logs: self.data.join("log"),
                },
            ),
        })
    }

    pub(crate) fn relay_place(&self, link: &str) -> Result<RelayPlace, LabError> {
        let plan = LinkPlan::find(&self.topology, link).ok_or_else(|| LabError::NoSuchLink {
            lab: self.spec.name.clone(),
            link: link.to_owned(),
            known: LinkPlan::names(&self.topology).join(" "),
        })?;
        let (switch, far) = (
            self.namespaces[plan.switch].clone(),
            self.namespaces[plan.far].clone(),
        );
        Ok(RelayPlace {
            plan,
            switch,
            far,
            mtu: self.topology.mtu,
        })
    }

    /// Removes the lab. Unlike a drop, reports what could not be removed.
    ///
    /// # Errors
    /// The first thing that could not be removed.
    pub fn remove(self) -> Result<(), LabError> {
        match &self.life {
            Life::Owned(owned) => owned.remove_once(),
            Life::Kept { .. } => removal::remove(&self.spec.name),
        }
    }

    fn host_at(&self, position: usize) -> Host {
        let plan = &self.topology.hosts[position];
        let (cgroup, leaf_cgroup) = cgroups_of(&self.cgroup, plan);
        Host {
            plan: plan.clone(),
            namespace: self.namespaces[position].clone(),
            namespace_path: namespace::path(&self.spec.name, &plan.name),
            cgroup,
            leaf_cgroup,
            bpf: self.folder.bpf().join(&plan.name),
            data: self.data.clone(),
        }
    }
}

impl fmt::Debug for Lab {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Lab")
            .field("spec", &self.spec)
            .finish_non_exhaustive()
    }
}

impl Drop for Lab {
    fn drop(&mut self) {
        if let Life::Owned(owned) = &self.life {
            owned.remove();
            signal::forget(&(Arc::clone(owned) as Arc<dyn Remove>));
        }
    }
}

/// Creates the BPF filesystem, cgroups and namespaces of a lab.
fn build(
    name: &LabName,
    topology: &Topology,
    folder: &LabFolder,
    cgroup: &Path,
) -> Result<Vec<Namespace>, LabError> {
    let bpf = folder.bpf();
    record::make_folder(&bpf)?;
    rustix::mount::mount(
        "landbridge-lab",
        &bpf,
        "bpf",
        rustix::mount::MountFlags::empty(),
        Some(c"mode=0700"),
    )
    .context(|| format!("mount a bpf filesystem on {}", bpf.display()))?;
    cgroup::create(&cgroup.join("relays"))?;
    for host in &topology.hosts {
        let (_, leaf) = cgroups_of(cgroup, host);
        cgroup::create(&leaf)?;
    }
    let namespaces = wiring::create_namespaces(name, topology)?;
    wiring::wire(topology, &namespaces)?;
    Ok(namespaces)
}

/// Returns the cgroup of a host, and the one for its own processes.
fn cgroups_of(lab: &Path, host: &HostPlan) -> (PathBuf, PathBuf) {
    match &host.place {
        Place::Pod { node, .. } => {
            let pod = lab.join(node).join(&host.name);
            (pod.clone(), pod)
        }
        Place::Node(_) | Place::Elsewhere => {
            (lab.join(&host.name), lab.join(&host.name).join("self"))
        }
    }
}

impl OwnedLab {
    fn remove_once(&self) -> Result<(), LabError> {
        let mut ownership = self
            .ownership
            .lock()
            .unwrap_or_else(PoisonError::into_inner);
        if ownership.is_none() {
            return Ok(());
        }
        self.relays.stop_all();
        removal::remove_everything(&self.name)?;
        *ownership = None;
        Ok(())
    }
}

impl Remove for OwnedLab {
    fn remove(&self) {
        if let Err(error) = self.remove_once() {
            let mut message = format!("cannot remove lab {} completely: {error}", self.name);
            let mut source = std::error::Error::source(&error);
            while let Some(cause) = source {
                message.push_str(": ");
                message.push_str(&cause.to_string());
                source = cause.source();
            }
            eprintln!("{message}; run `clusterctl demo clean`");
        }
    }
}

/// Removes a lab if its start fails.
struct OwnedGuard {
    lab: Option<Arc<OwnedLab>>,
}

impl OwnedGuard {
    fn new(lab: Arc<OwnedLab>) -> Self {
        let guard = Self {
            lab: Some(Arc::clone(&lab)),
        };
        signal::register(lab);
        guard
    }

    /// Ends the guard after a successful start.
    fn into_owned(mut self) -> Arc<OwnedLab> {
        self.lab.take().expect("into_owned consumes the guard")
    }
}

impl Drop for OwnedGuard {
    fn drop(&mut self) {
        if let Some(lab) = self.lab.take() {
            lab.remove();
            signal::forget(&(lab as Arc<dyn Remove>));
        }
    }
}
