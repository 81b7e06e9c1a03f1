//! Calls with streams. A request that is not allowed ends its whole stream.

use futures_util::stream::{self, try_unfold};
use futures_util::{Stream, StreamExt, TryStreamExt};
use landbridge_kvstore_store::KeyRange;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::etcd::{broken, forwarded, relayed};
use super::{Caller, pb, status};
use crate::access::PermissionChanges;

/// Watches that one stream may create. Its client then opens another one.
const MAX_WATCHES: usize = 1024;

/// Renews one lease for each request.
pub(super) fn keep_alive(
    caller: Caller,
    requests: Streaming<pb::LeaseKeepAliveRequest>,
) -> impl Stream<Item = Result<pb::LeaseKeepAliveResponse, Status>> {
    requests.and_then(move |request| {
        let caller = caller.clone();
        async move {
            caller.check_lease(request.id).await?;
            let responses = relayed(
                caller
                    .leases()
                    .lease_keep_alive(forwarded(stream::iter([request])))
                    .await,
            )?;
            responses
                .into_inner()
                .message()
                .await
                .map_err(broken)?
                .ok_or_else(status::stopped)
        }
    })
}

/// Forwards the watches of one stream, for as long as the user may read all their keys.
pub(super) fn watch(
    caller: Caller,
    requests: Streaming<pb::WatchRequest>,
) -> impl Stream<Item = Result<pb::WatchResponse, Status>> {
    let (to_etcd, queue) = mpsc::channel(1);
    let mut client = pb::watch_client::WatchClient::new(caller.channel.clone())
        .max_decoding_message_size(usize::MAX);
    // etcd may send its headers only with the first response.
    let opened = async move {
        Ok::<_, Status>(
            relayed(client.watch(forwarded(ReceiverStream::new(queue))).await)?
                .into_inner()
                .map_err(broken),
        )
    };
    let responses = stream::once(opened).try_flatten().boxed();
    let session = Session {
        changes: caller.authorizer.changes(),
        caller,
        ranges: Vec::new(),
        requests: Some(requests),
        to_etcd,
        responses,
    };
    try_unfold(session, async |mut session| {
        Ok(Some((session.next().await?, session)))
    })
}

struct Session {
    caller: Caller,
    changes: PermissionChanges,
    /// Of all watches that were created.
    ranges: Vec<KeyRange>,
    /// `None` after the last one. The watches go on.
    requests: Option<Streaming<pb::WatchRequest>>,
    to_etcd: mpsc::Sender<pb::WatchRequest>,
    responses: super::Responses<pb::WatchResponse>,
}

impl Session {
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            let (to_etcd, requests) = (self.to_etcd.clone(), self.requests.as_mut());
            let request = async {
                Some((
                    to_etcd.reserve_owned().await.ok()?,
                    requests?.message().await,
                ))
            };
            tokio::select! {
                // Changed permissions take effect before the next response.
                biased;
                () = self.changes.changed() => self.check(0)?,
                Some((room, request)) = request => match request? {
                    Some(request) => {
                        self.admit(&request)?;
                        room.send(request);
                    }
                    None => self.requests = None,
                },
                response = self.responses.next() => return response.unwrap_or_else(|| Err(status::stopped())),
            }
        }
    }

    fn admit(&mut self, request: &pb::WatchRequest) -> Result<(), Status> {
        let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = &request.request_union
        else {
            return Ok(());
        };
        if self.ranges.len() >= MAX_WATCHES {
            return Err(status::too_many_requests());
        }
        // An empty key means the first one.
        let key = if create.key.is_empty() {
            [0].as_slice().into()
        } else {
            create.key.clone()
        };
        self.ranges
            .push(KeyRange::new(key, create.range_end.clone()));
        self.check(self.ranges.len() - 1)
    }

    /// Checks the watches from number `first` on.
    fn check(&self, first: usize) -> Result<(), Status> {
        let permissions = self.caller.permissions()?;
        Ok(self.ranges[first..]
            .iter()
            .try_for_each(|range| permissions.read(range))?)
    }
}
