//! Changes of the directory while it is watched.

use std::fs;
use std::sync::Arc;
use std::time::Duration;

use landbridge_kvstore_schema::ObjectName;
use landbridge_objects::source::{Problem, Source};
use landbridge_objects::{LatestObjects, Objects};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::support::{pod, pod_names, write};

const DEADLINE: Duration = Duration::from_secs(20);

struct WatchedDir {
    dir: TempDir,
    objects: LatestObjects,
    problems: watch::Receiver<Arc<[Problem]>>,
    source: Source,
    stop: CancellationToken,
}

impl WatchedDir {
    async fn start(dir: TempDir) -> Self {
        let stop = CancellationToken::new();
        let source = Source::start(dir.path().to_path_buf(), stop.clone())
            .await
            .unwrap();
        Self {
            dir,
            objects: source.objects(),
            problems: source.problems(),
            source,
            stop,
        }
    }

    async fn until(&mut self, mut fits: impl FnMut(&Objects) -> bool) {
        timeout(
            DEADLINE,
            self.objects
                .wait_for(|objects| objects.as_deref().is_some_and(&mut fits)),
        )
        .await
        .expect("the objects change with the directory")
        .unwrap();
    }

    async fn until_problem(&mut self, text: &str) {
        let fits = |problems: &Arc<[Problem]>| {
            problems
                .iter()
                .any(|problem| problem.to_string().contains(text))
        };
        timeout(DEADLINE, self.problems.wait_for(fits))
            .await
            .expect("the problem is reported")
            .unwrap();
    }

    async fn until_no_problems(&mut self) {
        let fixed = self.problems.wait_for(|problems| problems.is_empty());
        timeout(DEADLINE, fixed)
            .await
            .expect("all problems are fixed")
            .unwrap();
    }

    fn objects(&self) -> Arc<Objects> {
        self.objects.borrow().clone().unwrap()
    }

    fn pods(&self) -> Vec<String> {
        pod_names(&self.objects())
    }

    async fn stop(self) {
        self.stop.cancel();
        timeout(DEADLINE, self.source.ended())
            .await
            .expect("the source stops");
    }
}

#[tokio::test]
async fn objects_follow_new_moved_and_deleted_files() {
    let mut watched = WatchedDir::start(tempfile::tempdir().unwrap()).await;
    assert!(watched.pods().is_empty());
    write(&watched.dir, "new/folder/pods.yaml", &pod("p"));
    watched.until(|objects| pod_names(objects) == ["p"]).await;
    // This subdirectory did not exist when the watch started.
    write(&watched.dir, "new/folder/more.yaml", &pod("q"));
    watched
        .until(|objects| pod_names(objects) == ["p", "q"])
        .await;
    fs::rename(
        watched.dir.path().join("new/folder/more.yaml"),
        watched.dir.path().join("moved.yml"),
    )
    .unwrap();
    fs::remove_file(watched.dir.path().join("new/folder/pods.yaml")).unwrap();
    watched.until(|objects| pod_names(objects) == ["q"]).await;
    watched.stop().await;
}

#[tokio::test]
async fn an_incomplete_file_deletes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let complete = format!("{}---\n{}", pod("p"), pod("q"));
    write(&dir, "pods.yaml", &complete);
    let mut watched = WatchedDir::start(dir).await;

    write(&watched.dir, "pods.yaml", &complete[..complete.len() - 30]);
    watched
        .until_problem("its 2 earlier objects stay in use")
        .await;
    assert_eq!(watched.pods(), ["p", "q"]);
    write(&watched.dir, "pods.yaml", "");
    watched
        .until_problem("delete the file to delete its objects")
        .await;
    assert_eq!(watched.pods(), ["p", "q"]);
    fs::write(watched.dir.path().join("pods.yaml"), [0xff, 0xfe, 0x00]).unwrap();
    watched.until_problem("cannot read the file").await;
    assert_eq!(watched.pods(), ["p", "q"]);
    assert!(watched.objects().is_complete);

    write(&watched.dir, "pods.yaml", &pod("q"));
    watched.until(|objects| pod_names(objects) == ["q"]).await;
    watched.until_no_problems().await;
    watched.stop().await;
}

#[tokio::test]
async fn an_invalid_object_keeps_its_last_valid_version() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "pods.yaml", &format!("{}---\n{}", pod("p"), pod("q")));
    let mut watched = WatchedDir::start(dir).await;
    let invalid = pod("p").replace("nodeName: a1", "nodeName: A1");
    let text = format!(
        "{invalid}---\n{}---\n{}",
        pod("q").replace("a1", "a2"),
        invalid.replace("name: p", "name: new")
    );
    write(&watched.dir, "pods.yaml", &text);
    watched
        .until_problem("its last valid version stays in use")
        .await;
    watched.until_problem("Pod shop/new: spec.nodeName").await;
    let nodes: Vec<_> = watched
        .objects()
        .pods
        .values()
        .map(|pod| pod.node.clone().unwrap())
        .collect();
    assert_eq!(
        nodes.iter().map(ObjectName::as_str).collect::<Vec<_>>(),
        ["a1", "a2"]
    );
    assert!(
        watched.objects().is_complete,
        "the new object was never published"
    );
    watched.stop().await;
}

#[tokio::test]
async fn objects_are_incomplete_while_a_file_is_broken_since_the_start() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "good.yaml", &pod("p"));
    write(&dir, "bad.yaml", "kind: [");
    let mut watched = WatchedDir::start(dir).await;
    assert_eq!(watched.pods(), ["p"]);
    assert!(!watched.objects().is_complete);
    write(&watched.dir, "bad.yaml", &pod("q"));
    watched
        .until(|objects| objects.is_complete && pod_names(objects) == ["p", "q"])
        .await;
    watched.stop().await;
}

#[tokio::test]
async fn an_empty_directory_deletes_nothing() {
    let mut watched = WatchedDir::start(tempfile::tempdir().unwrap()).await;
    // The directory may be mounted late.
    assert!(!watched.objects().is_complete);
    watched
        .until_problem("the directory has no manifests")
        .await;
    write(&watched.dir, "pods.yaml", &pod("p"));
    watched
        .until(|objects| objects.is_complete && pod_names(objects) == ["p"])
        .await;
    watched.until_no_problems().await;

    fs::remove_file(watched.dir.path().join("pods.yaml")).unwrap();
    watched
        .until_problem("its 1 earlier objects stay in use")
        .await;
    assert_eq!(watched.pods(), ["p"]);
    // An empty file says that the cluster has no objects.
    write(&watched.dir, "empty.yaml", "# nothing\n");
    watched
        .until(|objects| objects.is_complete && objects.pods.is_empty())
        .await;
    watched.stop().await;
}

#[tokio::test]
async fn a_dangling_link_keeps_its_objects() {
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "real/pods.text", &pod("p"));
    write(&dir, "other.yaml", &pod("q"));
    std::os::unix::fs::symlink("real/pods.text", dir.path().join("pods.yaml")).unwrap();
    let mut watched = WatchedDir::start(dir).await;
    fs::remove_file(watched.dir.path().join("real/pods.text")).unwrap();
    watched.until_problem("cannot read the file").await;
    assert_eq!(watched.pods(), ["p", "q"]);
    watched.stop().await;
}

#[tokio::test]
async fn a_missing_directory_deletes_nothing() {
    let parent = tempfile::tempdir().unwrap();
    write(&parent, "manifests/p.yaml", &pod("p"));
    let dir = parent.path().join("manifests");
    let stop = CancellationToken::new();
    let source = Source::start(dir.clone(), stop.clone()).await.unwrap();
    let (objects, mut problems) = (source.objects(), source.problems());
    fs::rename(&dir, parent.path().join("gone")).unwrap();
    let reported = problems.wait_for(|problems| {
        problems
            .iter()
            .any(|problem| problem.message.contains("cannot read directory"))
    });
    timeout(DEADLINE, reported)
        .await
        .expect("the problem is reported")
        .unwrap();
    assert_eq!(pod_names(objects.borrow().as_ref().unwrap()), ["p"]);
    stop.cancel();
    source.ended().await;
}

#[tokio::test]
async fn a_half_copied_directory_removes_nothing_at_once() {
    let many = |first: usize| {
        let pods: Vec<_> = (first..first + 10)
            .map(|number| pod(&format!("p{number}")))
            .collect();
        pods.join("---\n")
    };
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "one.yaml", &many(10));
    write(&dir, "two.yaml", &many(20));
    let mut watched = WatchedDir::start(dir).await;
    // A file that is cut between two documents is valid.
    write(&watched.dir, "two.yaml", &pod("new"));
    watched.until(|objects| objects.pods.len() == 21).await;
    watched
        .until_problem("10 objects are missing all at once")
        .await;
    write(
        &watched.dir,
        "two.yaml",
        &format!("{}---\n{}", many(20), pod("new")),
    );
    watched.until_no_problems().await;
    assert_eq!(watched.pods().len(), 21);

    fs::remove_file(watched.dir.path().join("two.yaml")).unwrap();
    watched
        .until_problem("11 objects are missing all at once")
        .await;
    assert_eq!(watched.pods().len(), 21);
    let removed = watched
        .objects
        .wait_for(|objects| objects.as_ref().unwrap().pods.len() == 10);
    timeout(3 * DEADLINE, removed)
        .await
        .expect("the deletion was meant")
        .unwrap();
    watched.until_no_problems().await;
    watched.stop().await;
}

#[tokio::test]
async fn pods_that_were_renamed_keep_no_old_pod_in_use() {
    let pods = |prefix: &str| {
        let pod = |number| {
            let address =
                format!("status: {{podIP: 10.1.0.{number}, podIPs: [{{ip: 10.1.0.{number}}}]}}\n");
            pod(&format!("{prefix}{number}")) + &address
        };
        (10..30).map(pod).collect::<Vec<_>>().join("---\n")
    };
    let dir = tempfile::tempdir().unwrap();
    write(&dir, "pods.yaml", &pods("old"));
    let mut watched = WatchedDir::start(dir).await;
    assert_eq!(watched.pods().len(), 20);
    write(&watched.dir, "pods.yaml", &pods("new"));
    watched
        .until(|objects| {
            pod_names(objects)
                .iter()
                .any(|name| name.starts_with("new"))
        })
        .await;
    assert!(
        watched.pods().iter().all(|name| name.starts_with("new")),
        "two pods cannot have one address"
    );
    watched.stop().await;
}
