//! Reports unusable objects as Kubernetes Events, which `kubectl describe` shows.

use kube::Client;
use kube::runtime::events::{Event, EventType, Recorder, Reporter};
use landbridge_daemon::chain;
use tokio::sync::mpsc;
use tokio_util::sync::CancellationToken;
use tracing::warn;

use super::observed_objects::ObjectProblem;

/// The maximum number of queued Events. Further Events are dropped, but `clusterctl status` still
/// shows all problems.
const MAX_WAITING: usize = 100;
/// Maximum length of the text of an Event (Kubernetes, `events.k8s.io/v1`).
const MAX_NOTE_BYTES: usize = 1024;

/// Truncates a message to the maximum length of a Kubernetes Event note.
pub fn event_note(message: &str) -> String {
    message[..message.floor_char_boundary(MAX_NOTE_BYTES)].to_owned()
}

/// Queues Kubernetes Events about invalid objects, and sends them one at a time in the background.
#[derive(Debug)]
pub(super) struct EventReporter(mpsc::Sender<ObjectProblem>);

impl EventReporter {
    /// Starts the task that sends Events. It ends when `stop` is cancelled or the reporter is dropped.
    pub(super) fn start(client: Client, stop: CancellationToken) -> Self {
        let (sender, mut problems) = mpsc::channel::<ObjectProblem>(MAX_WAITING);
        tokio::spawn(async move {
            let recorder = Recorder::new(client, Reporter::from("landbridge-apiserver"));
            while let Some(Some(problem)) = stop.run_until_cancelled(problems.recv()).await {
                let event = Event {
                    type_: EventType::Warning,
                    reason: "CannotUse".to_owned(),
                    note: Some(event_note(&problem.message)),
                    action: "Publish".to_owned(),
                    secondary: None,
                };
                if let Err(error) = recorder.publish(&event, &problem.reference).await {
                    warn!(
                        error = chain(&error),
                        "cannot create an Event about an object"
                    );
                }
            }
        });
        Self(sender)
    }

    pub(super) fn report(&self, problem: ObjectProblem) {
        self.0.try_send(problem).ok();
    }
}
