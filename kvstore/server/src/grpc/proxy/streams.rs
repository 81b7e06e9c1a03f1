//! Proxies streaming calls to etcd. A request that is not allowed ends its whole stream.

use futures_util::stream::{self, try_unfold};
use futures_util::{Stream, StreamExt, TryStreamExt};
use landbridge_kvstore_store::KeyRange;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::etcd::{broken, forwarded, relayed};
use super::{Caller, pb, status};
use crate::access::PermissionChanges;

/// Maximum number of watches that one stream may create. The client then has to open a new stream.
const MAX_WATCHES: usize = 1024;

/// Authorizes each request of a lease keep-alive stream, and forwards it to etcd.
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

/// Proxies a client's watch stream to etcd. The stream ends with an error as soon as the user lacks
/// permission to read any of the watched key ranges.
pub(super) fn watch(
    caller: Caller,
    requests: Streaming<pb::WatchRequest>,
) -> impl Stream<Item = Result<pb::WatchResponse, Status>> {
    let (to_etcd, queue) = mpsc::channel(1);
    let mut client = pb::watch_client::WatchClient::new(caller.channel.clone())
        .max_decoding_message_size(usize::MAX);

    // Open the etcd watch stream lazily, because etcd may send its headers only with the first
    // response.
    let open_stream = async move {
        Ok::<_, Status>(
            relayed(client.watch(forwarded(ReceiverStream::new(queue))).await)?
                .into_inner()
                .map_err(broken),
        )
    };
    let responses = stream::once(open_stream).try_flatten().boxed();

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
    /// The key ranges of all watches that were created on this stream.
    ranges: Vec<KeyRange>,
    /// The client's requests, or `None` after the client has closed its side. The watches keep
    /// running.
    requests: Option<Streaming<pb::WatchRequest>>,
    to_etcd: mpsc::Sender<pb::WatchRequest>,
    responses: super::Responses<pb::WatchResponse>,
}

impl Session {
    async fn next(&mut self) -> Result<pb::WatchResponse, Status> {
        loop {
            let to_etcd = self.to_etcd.clone();
            let requests = self.requests.as_mut();
            // Read the client's next request only when there is room to forward it.
            let request = async {
                let permit = to_etcd.reserve_owned().await.ok()?;
                let message = requests?.message().await;
                Some((permit, message))
            };

            tokio::select! {
                // Poll permission changes first, so that they take effect before the next response.
                biased;
                () = self.changes.changed() => self.check(0)?,
                Some((permit, request)) = request => match request? {
                    Some(request) => {
                        self.admit(&request)?;
                        permit.send(request);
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

        // An empty key stands for the smallest possible key.
        let key = if create.key.is_empty() {
            [0].as_slice().into()
        } else {
            create.key.clone()
        };
        self.ranges
            .push(KeyRange::new(key, create.range_end.clone()));
        self.check(self.ranges.len() - 1)
    }

    /// Checks that the user may read the watched ranges, starting at `first_index`.
    fn check(&self, first_index: usize) -> Result<(), Status> {
        let permissions = self.caller.permissions()?;
        Ok(self.ranges[first_index..]
            .iter()
            .try_for_each(|range| permissions.read(range))?)
    }
}
