//! Lists and removes queueing disciplines.

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use rtnetlink::packet_route::RouteNetlinkMessage::DelQueueDiscipline;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage};

use super::{Netlink, NetlinkError, failed};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Qdisc {
    pub(super) parent: TcHandle,
    /// The handle of the qdisc, or [`TcHandle::UNSPEC`] for a default qdisc that the kernel
    /// installed.
    pub(super) handle: TcHandle,
    pub(crate) kind: String,
}

impl Netlink {
    /// Returns the queueing disciplines of all interfaces, each with the index of its interface.
    pub(super) async fn qdiscs(&self) -> Result<Vec<(u32, Qdisc)>, NetlinkError> {
        let messages = self.handle.qdisc().get().execute();

        messages
            .map_ok(|message| {
                (
                    message.header.index.unsigned_abs(),
                    Qdisc::of_message(message),
                )
            })
            .try_collect()
            .await
            .map_err(failed("list the queueing disciplines"))
    }

    /// Returns the queueing disciplines that hold ingress filters, by interface index. Their kind is `clsact` or `ingress`.
    pub(crate) async fn ingress_qdiscs(&self) -> Result<BTreeMap<u32, Qdisc>, NetlinkError> {
        let all = self.qdiscs().await?.into_iter();
        Ok(all
            .filter(|(_, qdisc)| qdisc.parent == TcHandle::INGRESS)
            .collect())
    }

    /// Removes a queueing discipline, together with its filters.
    pub(crate) async fn remove_qdisc(&self, index: u32, qdisc: Qdisc) -> Result<(), NetlinkError> {
        let action = format!("remove the queueing discipline of interface {index}");
        self.change_qdisc(DelQueueDiscipline(qdisc.into_message(index)), 0, action)
            .await
    }
}

impl Qdisc {
    fn of_message(message: TcMessage) -> Self {
        let kind = message
            .attributes
            .into_iter()
            .find_map(|attribute| match attribute {
                TcAttribute::Kind(kind) => Some(kind),
                _ => None,
            });

        Self {
            parent: message.header.parent,
            handle: message.header.handle,
            kind: kind.unwrap_or_default(),
        }
    }

    pub(super) fn into_message(self, index: u32) -> TcMessage {
        let mut message = TcMessage::with_index(i32::try_from(index).unwrap_or(i32::MAX));
        message.header.parent = self.parent;
        message.header.handle = self.handle;
        message.attributes = vec![TcAttribute::Kind(self.kind)];
        message
    }
}
