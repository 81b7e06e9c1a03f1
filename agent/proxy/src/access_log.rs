//! The access log of Gateways: one line in the proxy's log for each request, and for each connection of a
//! TCP or TLS route.
//!
//! A thread of its own writes the lines, so that a slow reader of the log delays no request. If its queue
//! is full, lines are dropped, and the next line says how many.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::sync::{Arc, Mutex};

use landbridge_kvstore_schema::{NamespacedName, ObjectName};
use tokio::time::Instant;
use tracing::{info, warn};

use crate::sync::lock;

const QUEUE_LEN: usize = 4096;
/// The part of the queue that the Gateways of one namespace may use.
const MAX_QUEUED_PER_NAMESPACE: usize = 512;

pub(crate) struct AccessLog {
    sender: SyncSender<Box<Entry>>,
    /// Only [`AccessLog::write_forever`] takes this lock.
    receiver: Mutex<Receiver<Box<Entry>>>,
    queued: Mutex<HashMap<ObjectName, usize>>,
    dropped: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Entry {
    gateway: NamespacedName,
    pub(crate) client: IpAddr,
    /// The `Host` header, or the server name of a TLS connection.
    pub(crate) host: String,
    pub(crate) request: Option<RequestEntry>,
    pub(crate) route: Option<Arc<str>>,
    pub(crate) backend: Option<SocketAddr>,
    duration_millis: u128,
}

#[derive(Debug)]
pub(crate) struct RequestEntry {
    pub(crate) method: String,
    /// The path without the query, which may hold secrets.
    pub(crate) path: String,
    pub(crate) protocol: &'static str,
    pub(crate) user_agent: String,
    pub(crate) status: u16,
    /// The bytes of the response body.
    pub(crate) bytes: usize,
}

/// An entry that is written when it is dropped, however its request ends.
pub(crate) struct OpenEntry {
    log: Arc<AccessLog>,
    start: Instant,
    entry: Option<Box<Entry>>,
}

impl Default for AccessLog {
    fn default() -> Self {
        let (sender, receiver) = sync_channel(QUEUE_LEN);
        Self {
            sender,
            receiver: Mutex::new(receiver),
            queued: Mutex::default(),
            dropped: AtomicU64::new(0),
        }
    }
}

impl AccessLog {
    pub(crate) fn open(
        self: &Arc<Self>,
        gateway: &NamespacedName,
        client: IpAddr,
        host: String,
    ) -> OpenEntry {
        let entry = Entry {
            gateway: gateway.clone(),
            client,
            host,
            request: None,
            route: None,
            backend: None,
            duration_millis: 0,
        };

        OpenEntry {
            log: Arc::clone(self),
            start: Instant::now(),
            entry: Some(Box::new(entry)),
        }
    }

    /// Blocks the calling thread until the process ends.
    pub(crate) fn write_forever(&self) {
        for entry in lock(&self.receiver).iter() {
            let dropped = self.dropped.swap(0, Relaxed);
            if dropped > 0 {
                warn!(dropped, "the access log cannot keep up");
            }
            entry.write();
            self.release(&entry.gateway.namespace);
        }
    }

    fn enqueue(&self, entry: Box<Entry>) {
        let namespace = entry.gateway.namespace.clone();
        let mut queued = lock(&self.queued);
        let count = queued.get(&namespace).copied().unwrap_or_default();

        if count < MAX_QUEUED_PER_NAMESPACE && self.sender.try_send(entry).is_ok() {
            queued.insert(namespace, count + 1);
        } else {
            self.dropped.fetch_add(1, Relaxed);
        }
    }

    fn release(&self, namespace: &ObjectName) {
        let mut queued = lock(&self.queued);
        if let Some(count @ 2..) = queued.remove(namespace) {
            queued.insert(namespace.clone(), count - 1);
        }
    }

    #[cfg(test)]
    pub(crate) fn take_entry(&self) -> Option<Box<Entry>> {
        lock(&self.receiver).try_recv().ok()
    }
}

impl Entry {
    /// The log quotes and escapes the strings that come from the client.
    fn write(&self) {
        let request = self.request.as_ref();
        info!(
            gateway = %self.gateway,
            client = %self.client,
            host = self.host,
            method = request.map(|request| request.method.as_str()),
            path = request.map(|request| request.path.as_str()),
            protocol = request.map(|request| request.protocol),
            status = request.map(|request| request.status),
            bytes = request.map(|request| request.bytes),
            duration_ms = self.duration_millis,
            route = self.route.as_deref(),
            backend = self.backend.map(display),
            user_agent = request.map(|request| request.user_agent.as_str()),
            "access"
        );
    }
}

impl OpenEntry {
    pub(crate) fn edit(&mut self, change: impl FnOnce(&mut Entry)) {
        if let Some(entry) = &mut self.entry {
            change(entry);
        }
    }

    pub(crate) fn edit_request(&mut self, change: impl FnOnce(&mut RequestEntry)) {
        if let Some(request) = self.entry.as_mut().and_then(|entry| entry.request.as_mut()) {
            change(request);
        }
    }
}

impl Drop for OpenEntry {
    fn drop(&mut self) {
        let Some(mut entry) = self.entry.take() else {
            return;
        };

        entry.duration_millis = self.start.elapsed().as_millis();
        self.log.enqueue(entry);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_namespace_cannot_fill_the_queue() {
        let log = Arc::new(AccessLog::default());
        let write = |gateway: &str| {
            drop(log.open(
                &gateway.parse().unwrap(),
                [192, 0, 2, 1].into(),
                String::new(),
            ));
        };

        for _ in 0..QUEUE_LEN {
            write("noisy/door");
        }
        write("shop/door");

        let last = std::iter::from_fn(|| log.take_entry()).last().unwrap();
        assert_eq!(last.gateway.to_string(), "shop/door");
    }
}
