//! Fault injection for failure drills: drops or delays packets between this node and other nodes.
//!
//! ```text
//! clusterctl drill ─► apiserver ─► port 4244 ─► FaultClient ─► reconciler's task: Faults ─► BPF maps
//! ```
//!
//! - A fault has a deadline, which the BPF programs check. So it ends even if this agent has stopped, and the apiserver
//!   extends it by repeating the request.
//! - [`Faults`] is pure: time is an argument, counted since the machine was started.

mod delay;

use std::collections::BTreeMap;
use std::io;
use std::time::Duration;

use landbridge_agent_mesh::{ClusterPart, LinkCut, Mesh, UnknownPart};
use landbridge_api::faults;
use landbridge_bpf_loader::DatapathError;
use landbridge_bpf_maps::{FAULTS_LEN, Fault, FaultTarget};
use rustix::time::{ClockId, clock_gettime};
use tokio::sync::{mpsc, oneshot};

use crate::host::netlink::NetlinkError;
use crate::host::sysctl::SysctlError;

pub(crate) use self::delay::{DELAY_INTERFACE, DelayLine};

/// Capacity of the reconciler's request queue. When the queue is full, callers wait.
const QUEUE_LEN: usize = 16;

/// Why a fault injection request has failed on this node.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FaultError {
    #[error("the agent is starting or stopping; try again in a moment")]
    NotRunning,
    #[error(transparent)]
    Unknown(#[from] UnknownPart),
    #[error("the node has {FAULTS_LEN} faults already; remove one first")]
    TooMany,
    #[error(transparent)]
    Datapath(#[from] DatapathError),
    #[error(
        "cannot create the interface {DELAY_INTERFACE}, which holds delayed packets: check that /dev/net/tun exists"
    )]
    Delay(#[source] io::Error),
    #[error(transparent)]
    Interface(#[from] NetlinkError),
    #[error(transparent)]
    Sysctl(#[from] SysctlError),
}

/// A requested fault, such as packet loss or delay, in the form that the datapath needs.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct WantedFault {
    pub(crate) part: ClusterPart,
    /// The fraction of packets to drop, in thousandths.
    pub(crate) loss: u32,
    pub(crate) delay_millis: u32,
    /// The flags of the fault's BPF map entry, such as [`Fault::TO`].
    pub(crate) flags: u32,
    /// The fault in the form in which the API request described it.
    pub(crate) request: faults::Fault,
}

impl WantedFault {
    fn withdraws(&self) -> bool {
        self.request.effect.is_some_and(|effect| effect.withdraw)
    }
}

pub(crate) enum FaultRequest {
    /// Injects a fault. If `lease` is `None`, only checks whether the node can inject the fault.
    Inject {
        fault: Box<WantedFault>,
        lease: Option<Duration>,
        reply: oneshot::Sender<Result<(), FaultError>>,
    },
    Remove {
        id: String,
        reply: oneshot::Sender<bool>,
    },
    List {
        reply: oneshot::Sender<Vec<faults::ActiveFault>>,
    },
}

/// A cheaply cloneable handle that asks the reconciler to inject, remove and list faults.
#[derive(Clone, Debug)]
pub(crate) struct FaultClient {
    requests: mpsc::Sender<FaultRequest>,
}

impl FaultClient {
    /// Creates a client for fault injection requests, and the queue from which the reconciler
    /// receives them.
    pub(crate) fn new() -> (Self, mpsc::Receiver<FaultRequest>) {
        let (requests, queue) = mpsc::channel(QUEUE_LEN);
        (Self { requests }, queue)
    }

    /// Injects a network fault for the duration `lease`, or extends the fault if it is already
    /// active.
    pub(crate) async fn inject(
        &self,
        fault: WantedFault,
        lease: Option<Duration>,
    ) -> Result<(), FaultError> {
        let fault = Box::new(fault);
        self.send(|reply| FaultRequest::Inject {
            fault,
            lease,
            reply,
        })
        .await?
    }

    /// Stops injecting the fault with this ID. Returns whether the fault existed.
    pub(crate) async fn remove(&self, id: String) -> Result<bool, FaultError> {
        self.send(|reply| FaultRequest::Remove { id, reply }).await
    }

    pub(crate) async fn list(&self) -> Result<Vec<faults::ActiveFault>, FaultError> {
        self.send(|reply| FaultRequest::List { reply }).await
    }

    async fn send<T>(
        &self,
        request: impl FnOnce(oneshot::Sender<T>) -> FaultRequest,
    ) -> Result<T, FaultError> {
        let (reply, response) = oneshot::channel();
        self.requests
            .send(request(reply))
            .await
            .map_err(|_| FaultError::NotRunning)?;
        response.await.map_err(|_| FaultError::NotRunning)
    }
}

/// Contents of the `FAULTS` and `FAULT_TARGETS` maps.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct FaultMaps {
    pub(crate) faults: BTreeMap<u32, Fault>,
    pub(crate) targets: BTreeMap<FaultTarget, u32>,
}

/// The faults that are currently injected on this node, by ID.
#[derive(Clone, Debug, Default)]
pub(crate) struct Faults(BTreeMap<String, PresentFault>);

#[derive(Clone, Debug)]
struct PresentFault {
    /// The fault's key in the `FAULTS` map.
    number: u32,
    wanted: WantedFault,
    deadline: Duration,
}

impl Faults {
    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn contains(&self, id: &str) -> bool {
        self.0.contains_key(id)
    }

    /// Adds a fault, replacing any fault with the same ID.
    ///
    /// # Errors
    /// [`FaultError::TooMany`] if the node has no room for another fault.
    pub(crate) fn insert(
        &mut self,
        wanted: WantedFault,
        deadline: Duration,
    ) -> Result<(), FaultError> {
        let id = wanted.request.id.clone();
        let is_free = |number: &u32| self.0.values().all(|fault| fault.number != *number);
        let existing_number = self.0.get(&id).map(|fault| fault.number);
        let number = existing_number
            .or_else(|| (0..FAULTS_LEN).find(is_free))
            .ok_or(FaultError::TooMany)?;
        self.0.insert(
            id,
            PresentFault {
                number,
                wanted,
                deadline,
            },
        );
        Ok(())
    }

    /// Removes a fault. Returns whether it existed.
    pub(crate) fn remove(&mut self, id: &str) -> bool {
        self.0.remove(id).is_some()
    }

    /// Removes the injected faults whose deadline has passed. Returns whether there were any.
    pub(crate) fn remove_expired(&mut self, now: Duration) -> bool {
        let previous_len = self.0.len();
        self.0.retain(|_, fault| now < fault.deadline);
        self.0.len() < previous_len
    }

    /// Returns the earliest time at which the lease of an injected fault expires.
    pub(crate) fn next_deadline(&self) -> Option<Duration> {
        self.0.values().map(|fault| fault.deadline).min()
    }

    pub(crate) fn list(&self, now: Duration) -> Vec<faults::ActiveFault> {
        let remaining = |fault: &PresentFault| fault.deadline.saturating_sub(now).as_millis();
        let present = self.0.values().map(|fault| faults::ActiveFault {
            fault: Some(fault.wanted.request.clone()),
            remaining_millis: u32::try_from(remaining(fault)).unwrap_or(u32::MAX),
        });
        present.collect()
    }

    /// Returns the targets of the injected faults that simulate an outage by removing backends from
    /// load balancing.
    pub(crate) fn withdrawn(&self) -> impl Iterator<Item = &ClusterPart> {
        self.0
            .values()
            .map(|fault| &fault.wanted)
            .filter(|wanted| wanted.withdraws())
            .map(|wanted| &wanted.part)
    }

    /// Returns the links that the forwarder has to cut. It ends each cut by itself at the deadline.
    pub(crate) fn link_cuts(&self, mesh: &Mesh, now: Duration) -> Vec<LinkCut> {
        let faults = self.0.values();
        faults
            .filter(|fault| fault.wanted.request.cuts_everything())
            .flat_map(|fault| {
                mesh.link_cuts(&fault.wanted.part, fault.deadline.saturating_sub(now))
            })
            .collect()
    }

    /// Computes the contents of the fault injection BPF maps. A fault whose target no longer exists
    /// in the mesh matches no packets.
    pub(crate) fn maps(&self, mesh: &Mesh) -> FaultMaps {
        let mut maps = FaultMaps::default();
        for PresentFault {
            number,
            wanted,
            deadline,
        } in self.0.values().filter(|fault| !fault.wanted.withdraws())
        {
            let deadline = u64::try_from(deadline.as_nanos()).unwrap_or(u64::MAX);
            let WantedFault {
                loss,
                delay_millis,
                flags,
                ..
            } = *wanted;
            let fault = Fault {
                deadline,
                loss,
                flags,
                delay_millis,
                hold_interface: 0,
            };
            maps.faults.insert(*number, fault);
            for target in mesh.fault_targets(&wanted.part).unwrap_or_default() {
                *maps.targets.entry(target).or_default() |= 1 << *number;
            }
        }
        maps
    }
}

/// The time since the machine was started, as the BPF programs read it.
pub(crate) fn boot_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::Boottime)).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use landbridge_agent_mesh::Part;
    use landbridge_kvstore_schema::ClusterName;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn fault(id: &str) -> WantedFault {
        let part = ClusterPart {
            cluster: ClusterName::new("b").unwrap(),
            part: Part::AllNodes,
        };
        let request = faults::Fault {
            id: id.to_owned(),
            ..faults::Fault::default()
        };
        WantedFault {
            part,
            loss: 1000,
            delay_millis: 0,
            flags: Fault::TO,
            request,
        }
    }

    #[test]
    fn a_repeated_fault_keeps_its_number_and_gets_another_deadline() {
        let mut faults = Faults::default();
        for id in ["one", "two", "one"] {
            faults.insert(fault(id), SECOND).unwrap();
        }
        faults.insert(fault("one"), 3 * SECOND).unwrap();
        assert_eq!((faults.0["one"].number, faults.0["two"].number), (0, 1));
        assert_eq!(faults.next_deadline(), Some(SECOND));
        assert!(!faults.remove_expired(SECOND / 2));
        assert!(faults.remove_expired(SECOND));
        let [left] = &faults.list(SECOND)[..] else {
            panic!("{faults:?}")
        };
        assert_eq!(
            (
                left.fault.as_ref().unwrap().id.as_str(),
                left.remaining_millis
            ),
            ("one", 2000)
        );
    }

    #[test]
    fn the_number_of_faults_is_limited() {
        let mut faults = Faults::default();
        for number in 0..FAULTS_LEN {
            faults.insert(fault(&number.to_string()), SECOND).unwrap();
        }
        assert!(matches!(
            faults.insert(fault("x"), SECOND),
            Err(FaultError::TooMany)
        ));
        assert!(faults.remove("3") && !faults.remove("3"));
        faults.insert(fault("x"), SECOND).unwrap();
        assert_eq!(faults.0["x"].number, 3);
    }
}
