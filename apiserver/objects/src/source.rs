//! Reads the cluster's objects and watches them for changes: in a directory of manifests, or in the
//! Kubernetes API (`source/kubernetes.rs`).
//!
//! ```text
//! directory ─ scan ─► ManifestDir (last valid objects of each file) ─► watch: Arc<Objects>
//!   ▲                                                               └► watch: Problems
//!   └─ read again after a change, and every 10 seconds
//! ```
//!
//! An incomplete or broken file must not delete anything:
//!
//! - A file that is unreadable, invalid or empty keeps its earlier objects. An invalid object keeps its last
//!   valid version. Deleting a file deletes its objects, unless it was the only file: then the directory may
//!   not be mounted.
//! - If many objects are missing at once, or within ten seconds, they stay for 30 seconds: the directory may be half copied.
//! - While the earlier content of a broken file is unknown, the objects are not
//!   [complete](Objects::is_complete), and nothing is deleted from the store.
//!
//! Each problem has file, line and column. Files and directories whose names start with `.` are ignored:
//! editors and mounted `ConfigMap`s create them.

mod annotation;
pub mod brake;
mod directory;
mod document;
mod kubernetes;
mod locate;
mod manifest;
mod missing_objects;
mod policies;
mod problem;
mod scan;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use landbridge_daemon::task_output;
use notify::{RecommendedWatcher, RecursiveMode, Watcher as _};
use tokio::sync::{mpsc, watch};
use tokio::task::{JoinHandle, spawn_blocking};
use tokio::time::{Instant, sleep, sleep_until};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};

use crate::model::{LatestObjects, Objects};
use crate::source::brake::PruneRequests;
pub use annotation::{AnnotatedFile, AnnotationError, annotate};
use directory::ManifestDir;
pub use kubernetes::{
    addresses as kubernetes_addresses, check_availability, client_config,
    connect as connect_kubernetes, event_note,
};
use missing_objects::{DirectoryBrake, HELD};
pub use policies::{PolicyManifest, PolicyManifests, UnreadableManifest};
pub use problem::{Position, Problem};
pub use scan::DirectoryError;

/// How long the directory must be quiet before it is read. Programs write a file in several steps.
const DEBOUNCE_TIME: Duration = Duration::from_millis(20);
/// The maximum delay before a directory that keeps changing is read anyway.
const MAX_DEBOUNCE_TIME: Duration = Duration::from_millis(500);
/// The interval of periodic scans, which are needed because not every file system reports changes.
const RESCAN_INTERVAL: Duration = Duration::from_secs(10);

/// The problems found in the manifests, sorted by file and line.
pub type Problems = Arc<[Problem]>;

/// The valid objects and the problems that [`validate`] found in a manifest directory.
#[derive(Clone, Debug)]
pub struct Validated {
    /// The objects in the manifest directory that passed validation.
    pub objects: Objects,
    pub problems: Problems,
}

/// Reads a directory of manifests once.
///
/// # Errors
/// [`DirectoryError`] if the directory cannot be read.
pub fn validate(dir: &Path) -> Result<Validated, DirectoryError> {
    let mut manifests = ManifestDir::default();
    manifests.update(scan::scan(dir)?);
    let (objects, problems) = manifests.objects();
    Ok(Validated {
        objects,
        problems: problems.into(),
    })
}

/// Watches the objects of a cluster until it is stopped.
#[derive(Debug)]
pub struct Source {
    objects: LatestObjects,
    problems: watch::Receiver<Problems>,
    prune: PruneRequests,
    task: JoinHandle<()>,
}

impl Source {
    /// Reads a manifest directory, and spawns a task that watches it for changes. Invalid manifests
    /// do not cause an error, but are reported through [`Source::problems`].
    ///
    /// # Errors
    /// [`DirectoryError`] if the directory cannot be read.
    pub async fn start(dir: PathBuf, stop: CancellationToken) -> Result<Self, DirectoryError> {
        // Start watching before the first read, so that no change is missed. One queued notification
        // is enough to trigger a scan, so further notifications are dropped.
        let (change, changes) = mpsc::channel(1);
        let file_watcher = watch_directory(&dir, change.clone());

        let mut manifests = ManifestDir::default();
        let dir_to_scan = dir.clone();
        manifests.update(blocking(move || scan::scan(&dir_to_scan)).await?);
        let (first_objects, first_problems) = manifests.objects();
        info!(dir = %dir.display(), problems = first_problems.len(), "read manifests");

        let (objects, objects_receiver) = watch::channel(Some(Arc::new(first_objects)));
        let (problems, problems_receiver) = watch::channel(Problems::from(first_problems));
        let prune = PruneRequests::default();
        let watcher = DirectoryWatcher {
            dir,
            manifests,
            brake: DirectoryBrake::default(),
            objects,
            problems,
            prune: prune.subscribe(),
            change,
            changes,
            watcher: file_watcher,
        };
        let task = tokio::spawn(watcher.run(stop));
        Ok(Self {
            objects: objects_receiver,
            problems: problems_receiver,
            prune,
            task,
        })
    }

    pub fn objects(&self) -> LatestObjects {
        self.objects.clone()
    }

    pub fn problems(&self) -> watch::Receiver<Problems> {
        self.problems.clone()
    }

    /// Returns the handle through which `clusterctl prune` confirms a delayed mass removal of objects.
    pub fn prune_requests(&self) -> PruneRequests {
        self.prune.clone()
    }

    /// Waits for the task that watches the objects, which only exits after it has been cancelled.
    pub async fn ended(self) {
        task_output(self.task.await).await;
    }
}

/// The task that watches a manifest directory and publishes its objects and problems.
struct DirectoryWatcher {
    dir: PathBuf,
    manifests: ManifestDir,
    brake: DirectoryBrake,
    objects: watch::Sender<Option<Arc<Objects>>>,
    problems: watch::Sender<Problems>,
    prune: watch::Receiver<u64>,
    change: mpsc::Sender<()>,
    changes: mpsc::Receiver<()>,
    watcher: Option<RecommendedWatcher>,
}

impl DirectoryWatcher {
    async fn run(mut self, stop: CancellationToken) {
        loop {
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                Ok(()) = self.prune.changed() => {
                    // `clusterctl prune` has confirmed a mass removal of objects. Rescan the
                    // directory first, so that the confirmation also covers files deleted since the
                    // last scan.
                    self.reload().await;
                    self.brake.release();
                }
                Some(()) = self.changes.recv() => debounce(&mut self.changes).await,
                // The watch ends silently if the directory is replaced. Watch the new directory.
                () = sleep(RESCAN_INTERVAL) => self.watcher = watch_directory(&self.dir, self.change.clone()),
            }
            self.reload().await;
        }
    }

    /// Rescans the manifest directory and publishes the result. The previous objects stay in use if
    /// the scan fails, or for a grace period if many objects disappear at once.
    async fn reload(&mut self) {
        let dir = self.dir.clone();
        let (mut objects, mut problems) = match blocking(move || scan::scan(&dir)).await {
            Ok(files) => {
                self.manifests.update(files);
                self.manifests.objects()
            }
            Err(error) => {
                let (objects, mut problems) = self.manifests.objects();
                problems.push(error.into());
                (objects, problems)
            }
        };

        if let Some(current_objects) = &*self.objects.borrow()
            && let Some(missing_count) =
                self.brake
                    .hold(current_objects, &mut objects, Instant::now().into_std())
        {
            let message = format!(
                "{missing_count} objects are missing all at once, the directory may be half copied"
            );
            problems.push(Problem::of_source(message, HELD));
        }

        self.publish(objects, problems);
    }

    /// Notifies subscribers if the objects or problems have changed, and logs each new problem.
    fn publish(&self, objects: Objects, problems: Vec<Problem>) {
        self.problems.send_if_modified(|current_problems| {
            let is_new = **current_problems != *problems;
            if is_new {
                for problem in problems
                    .iter()
                    .filter(|problem| !current_problems.contains(problem))
                {
                    warn!(problem = %problem, "manifest problem");
                }
                *current_problems = problems.into();
            }
            is_new
        });

        self.objects.send_if_modified(|current_objects| {
            let is_new = current_objects.as_deref() != Some(&objects);
            if is_new {
                *current_objects = Some(Arc::new(objects));
            }
            is_new
        });
    }
}

/// Waits until no file has changed for [`DEBOUNCE_TIME`], but at most for [`MAX_DEBOUNCE_TIME`].
async fn debounce(changes: &mut mpsc::Receiver<()>) {
    let deadline = Instant::now() + MAX_DEBOUNCE_TIME;
    loop {
        tokio::select! {
            Some(()) = changes.recv() => {}
            () = sleep(DEBOUNCE_TIME) => return,
            () = sleep_until(deadline) => return,
        }
    }
}

/// Watches `dir` recursively, and notifies `change` of file changes until the watcher is dropped.
///
/// `None` if the kernel cannot watch the directory. Then only the regular scan finds changes.
fn watch_directory(dir: &Path, change: mpsc::Sender<()>) -> Option<RecommendedWatcher> {
    let on_event = move |event: notify::Result<notify::Event>| {
        // Ignore file access events. Scanning the directory causes them, so each scan would
        // otherwise trigger another.
        if !event.is_ok_and(|event| event.kind.is_access()) {
            change.try_send(()).ok();
        }
    };
    let watcher = notify::recommended_watcher(on_event).and_then(|mut watcher| {
        watcher.watch(dir, RecursiveMode::Recursive)?;
        Ok(watcher)
    });
    watcher
        .inspect_err(
            |error| warn!(dir = %dir.display(), error = %error, "cannot watch the directory of manifests"),
        )
        .ok()
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    task_output(spawn_blocking(work).await).await
}
