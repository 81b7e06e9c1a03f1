//! The events of a watch. Pure.

use std::sync::Arc;

use bytes::{BufMut, Bytes, BytesMut};
use serde_json::{Value, json};

use super::handler::error_status;
use super::request::{Selection, Target};
use super::store::{Resource, Store};

/// Events are sent in chunks of at least this size, if there are enough.
const CHUNK_BYTES: usize = 1 << 18;

/// A running watch.
#[derive(Debug)]
pub(super) struct Watch {
    resource: String,
    namespace: Option<String>,
    pub(super) selection: Selection,
    /// The objects at the start that are not sent yet, last one first.
    initial: Vec<Bytes>,
    /// The changes up to this version are sent.
    version: u64,
    /// Whether the client waits for the bookmark after the initial objects.
    wants_end_of_initial: bool,
    is_stalled: bool,
    /// The watch ends when its resource has another one.
    epoch: Arc<()>,
}

/// The next step of a watch.
#[derive(Debug)]
pub(super) enum Step {
    Send(Bytes),
    /// Nothing to send until the store changes.
    Wait,
    End,
}

impl Watch {
    pub(super) fn new(
        resource: &Resource,
        current: u64,
        target: &Target,
        selection: Selection,
    ) -> Self {
        let namespace = target.namespace.clone();
        let sends_initial = selection.send_initial_events || selection.version == 0;
        let objects = resource.objects.iter().rev();
        let initial = objects
            .filter(|(name, object)| {
                sends_initial && selection.includes(namespace.as_deref(), name, object)
            })
            .map(|(_, object)| object.clone())
            .collect();
        Self {
            resource: target.resource.clone(),
            namespace,
            initial,
            version: if sends_initial {
                current
            } else {
                selection.version
            },
            wants_end_of_initial: selection.send_initial_events,
            is_stalled: false,
            epoch: Arc::clone(&resource.epoch),
            selection,
        }
    }

    /// The same watch without any events.
    pub(super) fn stalled(self) -> Self {
        Self {
            is_stalled: true,
            ..self
        }
    }

    pub(super) fn next(&mut self, store: &Store) -> Step {
        let Some(resource) = store.resource(&self.resource) else {
            return Step::End;
        };
        if !Arc::ptr_eq(&resource.epoch, &self.epoch) {
            return Step::End;
        }
        if self.is_stalled {
            return Step::Wait;
        }
        let mut chunk = BytesMut::new();
        while let Some(object) = self.initial.pop() {
            write_event(&mut chunk, "ADDED", &object);
            if chunk.len() >= CHUNK_BYTES {
                return Step::Send(chunk.freeze());
            }
        }
        if std::mem::take(&mut self.wants_end_of_initial) {
            let annotations = json!({"k8s.io/initial-events-end": "true"});
            write_event(
                &mut chunk,
                "BOOKMARK",
                &self.bookmark_object(resource, &annotations),
            );
        }
        let Some(changes) = resource.changes_since(self.version) else {
            // The client reads the error and ends the watch.
            self.epoch = Arc::default();
            return Step::Send(expired(self.version));
        };
        for change in changes {
            if self
                .selection
                .includes(self.namespace.as_deref(), &change.name, &change.object)
            {
                write_event(&mut chunk, change.event, &change.object);
            }
        }
        self.version = store.version;
        if chunk.is_empty() {
            Step::Wait
        } else {
            Step::Send(chunk.freeze())
        }
    }

    /// The event that tells a client which version it has seen, if it wants such events.
    pub(super) fn bookmark(&self, store: &Store) -> Option<Bytes> {
        let resource = store.resource(&self.resource)?;
        let mut event = BytesMut::new();
        write_event(
            &mut event,
            "BOOKMARK",
            &self.bookmark_object(resource, &json!({})),
        );
        (self.selection.bookmarks && !self.is_stalled).then(|| event.freeze())
    }

    fn bookmark_object(&self, resource: &Resource, annotations: &Value) -> Vec<u8> {
        let metadata =
            json!({"resourceVersion": self.version.to_string(), "annotations": annotations});
        let object = json!({"kind": resource.kind, "apiVersion": resource.api_version, "metadata": metadata});
        object.to_string().into_bytes()
    }
}

/// The event for a watch that starts at a forgotten version.
pub(super) fn expired(version: u64) -> Bytes {
    let mut event = BytesMut::new();
    let status = error_status(
        410,
        "Expired",
        &format!("too old resource version: {version}"),
    );
    write_event(&mut event, "ERROR", status.to_string().as_bytes());
    event.freeze()
}

fn write_event(chunk: &mut BytesMut, event: &str, object: &[u8]) {
    for part in [
        br#"{"type":""#,
        event.as_bytes(),
        br#"","object":"#,
        object,
        b"}\n",
    ] {
        chunk.put_slice(part);
    }
}
