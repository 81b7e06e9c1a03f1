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
use crate::watching_users::{StreamRegistration, WatchingUsers};

/// Maximum number of watches that one stream may have at a time.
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
    users: &WatchingUsers,
    requests: Streaming<pb::WatchRequest>,
) -> impl Stream<Item = Result<pb::WatchResponse, Status>> + use<> {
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
        _registration: users.register(caller.credentials.user.clone()),
        changes: caller.authorizer.changes(),
        caller,
        watches: Vec::new(),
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
    /// The watches of this stream, in the order in which the client requested them.
    watches: Vec<Watch>,
    /// The client's requests, or `None` after the client has closed its side. The watches keep
    /// running.
    requests: Option<Streaming<pb::WatchRequest>>,
    to_etcd: mpsc::Sender<pb::WatchRequest>,
    responses: super::Responses<pb::WatchResponse>,
    _registration: Option<StreamRegistration>,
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
                response = self.responses.next() => {
                    let response = response.ok_or_else(status::stopped)??;
                    update_watches(&mut self.watches, &response);
                    return Ok(response);
                }
            }
        }
    }

    fn admit(&mut self, request: &pb::WatchRequest) -> Result<(), Status> {
        let Some(pb::watch_request::RequestUnion::CreateRequest(create)) = &request.request_union
        else {
            return Ok(());
        };
        if self.watches.len() >= MAX_WATCHES {
            return Err(status::too_many_requests());
        }

        // In a watch request, an empty start key means `\0`, the smallest possible key.
        let key = if create.key.is_empty() {
            [0].as_slice().into()
        } else {
            create.key.clone()
        };
        let range = KeyRange::new(key, create.range_end.clone());
        self.watches.push(Watch { id: None, range });
        self.check(self.watches.len() - 1)
    }

    /// Checks that the user may read the watched ranges, starting at `first_index`.
    fn check(&self, first_index: usize) -> Result<(), Status> {
        let permissions = self.caller.permissions()?;
        Ok(self.watches[first_index..]
            .iter()
            .try_for_each(|watch| permissions.read(&watch.range))?)
    }
}

struct Watch {
    /// The watch ID, or `None` until etcd has answered the create request.
    id: Option<i64>,
    range: KeyRange,
}

/// Updates the list of a stream's active watches when etcd confirms, rejects or cancels a watch.
fn update_watches(watches: &mut Vec<Watch>, response: &pb::WatchResponse) {
    // etcd answers create requests in order, including those that it rejects.
    if response.created
        && let Some(index) = watches.iter().position(|watch| watch.id.is_none())
    {
        if response.canceled {
            watches.remove(index);
        } else {
            watches[index].id = Some(response.watch_id);
        }
    } else if response.canceled && response.compact_revision == 0 {
        // Stop tracking a cancelled watch, unless etcd cancelled it because of a compaction. That
        // notice may arrive after the client has reused the watch ID, and removing the ID would
        // then exempt the new watch from permission checks.
        watches.retain(|watch| watch.id != Some(response.watch_id));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn canceled_and_rejected_watches_are_forgotten() {
        for (case, watch_id, created, canceled, compact_revision, expected_ids) in [
            ("event", 1, false, false, 0, vec![Some(1), None]),
            ("created", 2, true, false, 0, vec![Some(1), Some(2)]),
            ("duplicate ID", 1, true, true, 0, vec![Some(1)]),
            ("canceled", 1, false, true, 0, vec![None]),
            ("compacted", 1, false, true, 5, vec![Some(1), None]),
        ] {
            let watch = |id| Watch {
                id,
                range: KeyRange::Single("a".into()),
            };
            let mut watches = vec![watch(Some(1)), watch(None)];
            let response = pb::WatchResponse {
                watch_id,
                created,
                canceled,
                compact_revision,
                ..pb::WatchResponse::default()
            };

            update_watches(&mut watches, &response);

            let ids: Vec<_> = watches.iter().map(|watch| watch.id).collect();
            assert_eq!(ids, expected_ids, "{case}");
        }
    }
}
