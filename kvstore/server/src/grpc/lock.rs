//! Implements etcd's Lock service. Each caller creates a key, and the caller with the oldest key
//! holds the lock.

use tonic::{Request, Response, Status};

use super::proto::etcdserverpb as pb;
use super::proto::v3lockpb::lock_server::Lock;
use super::proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use super::queue::{Caller, NewEntry, QueueEntry, without_code};
use super::service::Service;

#[tonic::async_trait]
impl Lock for Service {
    /// Waits until the caller holds the named lock, and returns the key that represents the lock.
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let (caller, LockRequest { name, lease }) = Caller::of(self, request);
        let entry = NewEntry {
            name,
            lease,
            value: bytes::Bytes::new(),
            ask_for_first: true,
        };

        let on_acquired = |caller: Caller, entry: QueueEntry, has_waited: bool| async move {
            let mut header = entry.header;
            if has_waited {
                // Check that the caller's lock key still exists, because its lease may have expired
                // during the wait.
                let request = pb::RangeRequest {
                    key: entry.key.clone(),
                    ..Default::default()
                };
                let response = caller.range(request).await?;
                if response.kvs.is_empty() {
                    return Err(Status::unknown("mutex: session is expired"));
                }
                header = response.header.unwrap_or_default();
            }
            Ok(LockResponse {
                header: Some(header),
                key: entry.key,
            })
        };

        caller.enqueue(entry, on_acquired).await.map(Response::new)
    }

    async fn unlock(
        &self,
        request: Request<UnlockRequest>,
    ) -> Result<Response<UnlockResponse>, Status> {
        let (caller, UnlockRequest { key }) = Caller::of(self, request);
        let response = caller
            .delete(key)
            .await
            .map_err(|status| without_code(&status))?;
        Ok(Response::new(UnlockResponse {
            header: response.header,
        }))
    }
}
