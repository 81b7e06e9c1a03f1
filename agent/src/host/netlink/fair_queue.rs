//! Gives an interface the queueing discipline `fq`, which holds each packet until its departure time.
//!
//! Only the kernel's default qdiscs are replaced. A multiqueue interface gets one `fq` per transmit queue.

use rtnetlink::packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use rtnetlink::packet_route::RouteNetlinkMessage::NewQueueDiscipline;
use rtnetlink::packet_route::tc::TcHandle;

use super::qdiscs::Qdisc;
use super::{Netlink, NetlinkError};

/// The handle that marks a root qdisc as installed by Landbridge. It is "LB" in ASCII.
const HANDLE: TcHandle = TcHandle {
    major: 0x4c42,
    minor: 0,
};

/// The reason why the `fq` queueing discipline could not be installed on an interface.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FairQueueError {
    #[error("the kernel has no queueing discipline fq")]
    Unsupported,
    #[error("another program has set the queueing discipline {0}")]
    Taken(String),
    #[error(transparent)]
    Netlink(#[from] NetlinkError),
}

impl Netlink {
    /// Installs `fq` on every transmit queue of the interface with this index.
    ///
    /// # Errors
    /// [`FairQueueError`]. Unless a netlink request fails, the interface keeps its previous qdiscs.
    pub(crate) async fn set_fair_queue(&self, index: u32) -> Result<(), FairQueueError> {
        // A multiqueue interface needs two rounds, because its default root qdisc (`mq`) has no
        // handle to attach children to. The first round installs a root with a handle, and the
        // second round replaces the root's children with `fq`.
        for _ in 0..2 {
            let qdiscs: Vec<_> = self
                .qdiscs()
                .await?
                .into_iter()
                .filter(|(interface, _)| *interface == index)
                .map(|(_, qdisc)| qdisc)
                .collect();
            let changes = missing(&qdiscs)?;
            if changes.is_empty() {
                break;
            }

            for qdisc in changes {
                let action = format!(
                    "set the queueing discipline {} of interface {index}",
                    qdisc.kind
                );
                let is_root = qdisc.parent == TcHandle::ROOT;
                let request = NewQueueDiscipline(qdisc.into_message(index));
                let flags = NLM_F_CREATE | NLM_F_REPLACE;
                let Err(error) = self.change_qdisc(request, flags, action).await else {
                    continue;
                };

                // The kernel gives the same error if it lacks `fq`, and if another program has just
                // deleted the parent qdisc. Only the first case is permanent.
                let is_not_found = error.source.kind() == std::io::ErrorKind::NotFound;
                if is_not_found && (is_root || self.has_own_root_qdisc(index).await?) {
                    self.remove_fair_queues().await?;
                    return Err(FairQueueError::Unsupported);
                }
                return Err(error.into());
            }
        }
        Ok(())
    }

    async fn has_own_root_qdisc(&self, index: u32) -> Result<bool, NetlinkError> {
        let qdiscs = self.qdiscs().await?;
        Ok(qdiscs
            .iter()
            .any(|(interface, qdisc)| *interface == index && is_own_root(qdisc)))
    }

    /// Removes Landbridge's root qdiscs from all interfaces, which restores the kernel's default.
    pub(crate) async fn remove_fair_queues(&self) -> Result<(), NetlinkError> {
        for (index, qdisc) in self.qdiscs().await? {
            if is_own_root(&qdisc) {
                self.remove_qdisc(index, qdisc).await?;
            }
        }
        Ok(())
    }
}

fn is_own_root(qdisc: &Qdisc) -> bool {
    qdisc.parent == TcHandle::ROOT && qdisc.handle == HANDLE
}

/// Returns the qdiscs to install next so that every transmit queue of an interface uses `fq`.
/// `present` lists the interface's current qdiscs. The result is empty if nothing is left to do.
///
/// Fails if a qdisc that another program configured would have to be replaced.
fn missing(present: &[Qdisc]) -> Result<Vec<Qdisc>, FairQueueError> {
    let new = |parent, handle, kind: &str| Qdisc {
        parent,
        handle,
        kind: kind.to_owned(),
    };
    let Some(root) = present.iter().find(|qdisc| qdisc.parent == TcHandle::ROOT) else {
        return Ok(vec![new(TcHandle::ROOT, HANDLE, "fq")]);
    };

    // Packets are queued in the children of a multiqueue root, or else in the root itself.
    let is_multiqueue = root.kind == "mq";
    let is_leaf = |qdisc: &&Qdisc| {
        if is_multiqueue {
            qdisc.parent.major == root.handle.major
        } else {
            *qdisc == root
        }
    };
    let leaves_without_fq: Vec<_> = present
        .iter()
        .filter(is_leaf)
        .filter(|qdisc| qdisc.kind != "fq")
        .collect();

    // The kernel's default qdiscs have no handle, so a handle means that a program installed the qdisc.
    if let Some(foreign) = leaves_without_fq
        .iter()
        .find(|qdisc| qdisc.handle != TcHandle::UNSPEC)
    {
        return Err(FairQueueError::Taken(foreign.kind.clone()));
    }

    if leaves_without_fq.is_empty() {
        return Ok(Vec::new());
    }

    match root.handle {
        // Replace the kernel's default root qdisc first. It has no handle, so child qdiscs cannot
        // name it as their parent.
        TcHandle::UNSPEC => {
            let root_kind = if is_multiqueue { "mq" } else { "fq" };
            Ok(vec![new(TcHandle::ROOT, HANDLE, root_kind)])
        }
        // The root qdisc is already Landbridge's, so only its children need replacing.
        HANDLE => Ok(leaves_without_fq
            .iter()
            .map(|leaf| new(leaf.parent, TcHandle::UNSPEC, "fq"))
            .collect()),
        _ => Err(FairQueueError::Taken(root.kind.clone())),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_defaults_of_the_kernel_are_replaced() {
        let handle = |major, minor| TcHandle { major, minor };
        let qdisc = |parent, major, kind: &str| Qdisc {
            parent,
            handle: handle(major, 0),
            kind: kind.to_owned(),
        };
        let root = |major, kind| qdisc(TcHandle::ROOT, major, kind);
        let next = |present: &[Qdisc]| {
            missing(&[present, &[qdisc(TcHandle::INGRESS, 0xffff, "clsact")]].concat())
                .map_err(|error| error.to_string())
        };
        let own = HANDLE.major;
        assert_eq!(next(&[root(0, "fq_codel")]), Ok(vec![root(own, "fq")]));
        assert_eq!(next(&[root(0x8001, "fq")]), Ok(vec![]));
        assert_eq!(
            next(&[root(0, "mq"), qdisc(handle(0, 1), 0, "fq")]),
            Ok(vec![])
        );
        assert_eq!(
            next(&[root(0, "mq"), qdisc(handle(0, 1), 0, "fq_codel")]),
            Ok(vec![root(own, "mq")])
        );
        let half = [
            root(own, "mq"),
            qdisc(handle(own, 1), 0x8002, "fq"),
            qdisc(handle(own, 2), 0, "fq_codel"),
        ];
        assert_eq!(next(&half), Ok(vec![qdisc(handle(own, 2), 0, "fq")]));
        assert!(next(&[root(1, "htb")]).unwrap_err().ends_with("htb"));
        assert!(
            next(&[root(1, "mq"), qdisc(handle(1, 1), 0, "fq_codel")])
                .unwrap_err()
                .ends_with("mq")
        );
    }
}
