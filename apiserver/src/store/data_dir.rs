//! The data directory of an apiserver. It belongs to one cluster, and to one process at a time.
//!
//! ```text
//! <data>/cluster.json  name, former names and ID of the cluster
//!        .lock         locked while an apiserver runs
//!        id            on Kubernetes: changes when the store continues without the data of other directories
//!        generation    on Kubernetes: an ID that changes each time the store is rebuilt
//!        creating      exists until the store of a new cluster has started
//!        forced        exists after a start with --force-new-cluster, until one without it
//!        pki/ peers/ store/ backup/
//! ```

use std::collections::BTreeSet;
use std::fmt::Display;
use std::fs::{File, TryLockError};
use std::path::{Path, PathBuf};

use anyhow::{Context, bail, ensure};
use landbridge_kvstore_schema::{ClusterId, ClusterName, MaxClusters, Origin};
use landbridge_pki::private_files::{
    create_private_dir, read_text, remove_dir, remove_file, write_private,
};
use serde::{Deserialize, Serialize};

/// The name of the file with the random ID by which an outdated data directory is recognized. See
/// `backup/kubernetes/secrets.rs`.
pub(crate) const ID: &str = "id";
/// The file with the store's generation, an ID that changes each time the store is rebuilt. See
/// `placement.rs`.
pub(super) const GENERATION: &str = "generation";
/// The name of the marker file that exists until the store of a new cluster has started.
const CREATING: &str = "creating";
/// The name of the marker file that records that `--force-new-cluster` has already taken effect.
const FORCED: &str = "forced";

/// The data directory, locked by this process.
#[derive(Debug)]
pub struct DataDir {
    path: PathBuf,
    is_new: bool,
    former_names: Vec<ClusterName>,
    _lock: File,
}

/// The cluster that a data directory belongs to, as stored in `cluster.json`. Its ID and maximum
/// number of clusters must not change, because security identities depend on them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct ClusterIdentity {
    pub(crate) name: String,
    pub(crate) id: u16,
    max_clusters: u16,
    /// The names that the cluster had before it was renamed. Its CA and its backup may still
    /// contain them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) former_names: BTreeSet<String>,
}

impl ClusterIdentity {
    fn new(origin: &Origin) -> Self {
        Self {
            name: origin.keyspace.cluster.to_string(),
            id: origin.cluster_id.get(),
            max_clusters: origin.cluster_id.max_clusters().get(),
            former_names: BTreeSet::new(),
        }
    }

    /// Reads `cluster.json` in the data directory `path`. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// If the file is unreadable or invalid.
    pub(crate) fn read(path: &Path) -> anyhow::Result<Option<Self>> {
        let file = path.join("cluster.json");
        let shown = file.display();
        match read_text(&file) {
            Err(error) if error.is_not_found() => Ok(None),
            text => serde_json::from_str(&text?)
                .with_context(|| {
                    format!("--data-dir: {shown} is invalid; restore it from a backup")
                })
                .map(Some),
        }
    }

    /// Parses a backup of `cluster.json`. `shown` names the backup in the error.
    ///
    /// # Errors
    /// If it is invalid.
    pub(crate) fn from_copy(shown: &str, copy: &[u8]) -> anyhow::Result<Self> {
        serde_json::from_slice(copy)
            .with_context(|| format!("{shown} has no valid cluster.json; restore it from a backup"))
    }

    /// Checks that this is the cluster `origin`, which may be about to give up `previous_name`.
    /// `shown` says in the error where this identity was found.
    ///
    /// # Errors
    /// If it is another cluster.
    pub(crate) fn check(
        &self,
        shown: &dyn Display,
        origin: &Origin,
        previous_name: Option<&ClusterName>,
    ) -> anyhow::Result<()> {
        let wanted = Self::new(origin);
        let Self {
            name,
            id,
            max_clusters,
            ..
        } = self;

        let is_renamed = previous_name.is_some_and(|previous| previous.as_str() == name);
        ensure!(
            *name == wanted.name || is_renamed,
            "--cluster: {shown} belongs to cluster {name}, not {}; restore the name, or set \
             --previous-name to {name} to rename the cluster",
            wanted.name
        );

        let advice = "identities depend on that value, so restore it, or install the cluster \
                      again without its data";
        ensure!(
            *id == wanted.id,
            "--cluster-id: {shown} belongs to a cluster with ID {id}, not {}; {advice}. Clusters \
             with equal IDs can be connected",
            wanted.id
        );
        ensure!(
            *max_clusters == wanted.max_clusters,
            "--max-clusters: {shown} belongs to a mesh of up to {max_clusters} clusters, not {}; {advice}",
            wanted.max_clusters
        );
        Ok(())
    }
}

impl DataDir {
    /// Opens or creates the data directory of a cluster, and locks it for this process. A directory
    /// that belongs to the cluster `previous_name` is given the name in `origin`.
    ///
    /// # Errors
    /// If it belongs to another cluster, is in use, or is not writable.
    pub fn open(
        path: &Path,
        origin: &Origin,
        previous_name: Option<&ClusterName>,
    ) -> anyhow::Result<Self> {
        // Check that the directory belongs to this cluster before changing anything in it.
        let stored_identity = ClusterIdentity::read(path)?;
        let shown = path.display();
        let mut identity = ClusterIdentity::new(origin);
        if let Some(stored_identity) = &stored_identity {
            stored_identity.check(&shown, origin, previous_name)?;
            identity
                .former_names
                .clone_from(&stored_identity.former_names);
        }
        identity
            .former_names
            .extend(previous_name.map(ToString::to_string));
        identity.former_names.remove(&identity.name);

        let context = || format!("--data-dir: {shown} cannot be used");
        create_private_dir(path).with_context(context)?;
        let lock = File::options()
            .create(true)
            .truncate(false)
            .write(true)
            .open(path.join(".lock"));
        let lock = lock.with_context(context)?;
        match lock.try_lock() {
            Ok(()) => {}
            Err(TryLockError::WouldBlock) => {
                bail!(
                    "--data-dir: {shown} is in use by another apiserver; stop it, or use another directory"
                )
            }
            Err(TryLockError::Error(error)) => return Err(error).with_context(context),
        }

        // Mark the cluster as new only if the directory has no CA. An existing CA was copied by the
        // operator from a cluster that already exists.
        if stored_identity.is_none() && !path.join("pki/ca.crt").exists() {
            write_private(&path.join(CREATING), &[]).with_context(context)?;
        }
        if stored_identity.as_ref() != Some(&identity) {
            let text = serde_json::to_vec(&identity).context("cannot encode cluster.json")?;
            write_private(&path.join("cluster.json"), &text).with_context(context)?;
        }

        let former_names = identity.former_names.iter();
        Ok(Self {
            path: path.to_owned(),
            is_new: stored_identity.is_none(),
            former_names: former_names.filter_map(|name| name.parse().ok()).collect(),
            _lock: lock,
        })
    }

    /// Returns the names that the cluster had before it was renamed.
    pub fn former_names(&self) -> &[ClusterName] {
        &self.former_names
    }

    /// Returns whether no apiserver has used the directory before.
    pub const fn is_new(&self) -> bool {
        self.is_new
    }

    /// Whether this is the first apiserver of a new cluster, whose store has not started yet.
    pub fn creates_cluster(&self) -> bool {
        self.join(CREATING).exists()
    }

    /// Returns whether this start must remove the other replicas from the Raft cluster. `set` says
    /// whether `--force-new-cluster` was given.
    ///
    /// The flag takes effect only once, because a service manager restarts the apiserver with the
    /// same flags. By then the other replicas have rejoined, and must not be removed again.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub fn forces_new_cluster(&self, set: bool) -> anyhow::Result<bool> {
        if !set {
            self.remove(FORCED)?;
        }
        Ok(set && !self.join(FORCED).exists())
    }

    /// Records that the store has started. `forced` says whether it started with
    /// `--force-new-cluster`.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub fn store_started(&self, forced: bool) -> anyhow::Result<()> {
        if forced {
            write_private(&self.join(FORCED), &[])?;
        }
        self.remove(CREATING)
    }

    /// Renames `store/` to `store.outdated` after this replica was removed from the Raft cluster, so
    /// that the replica rejoins without data at its next start.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub fn put_store_aside(&self) -> anyhow::Result<()> {
        put_aside(&self.path, "store")
    }

    /// Gives this directory's store data a new random ID, so that data directories that still have
    /// the old ID can be recognized as outdated.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub fn renew_id(&self) -> anyhow::Result<()> {
        renew_id(&self.path)
    }

    fn remove(&self, name: &str) -> anyhow::Result<()> {
        remove_file(&self.join(name)).context("--data-dir")
    }

    /// Returns the path of an entry in the data directory.
    pub fn join(&self, name: &str) -> PathBuf {
        self.path.join(name)
    }
}

/// Gives the data directory a new random ID. The previous ID is kept too, so that the directory is
/// not mistaken for an outdated one while the backup still holds that ID.
pub(crate) fn renew_id(data_dir: &Path) -> anyhow::Result<()> {
    let path = data_dir.join(ID);
    let ids = std::fs::read_to_string(&path).unwrap_or_default();
    let earlier = ids.lines().next().unwrap_or_default();
    Ok(write_private(
        &path,
        format!("{:032x}\n{earlier}", fastrand::u128(..))
            .trim_end()
            .as_bytes(),
    )?)
}

/// Moves an entry of a data directory out of the way by renaming it to `<name>.outdated`.
///
/// # Errors
/// If the directory is not writable.
pub(crate) fn put_aside(data_dir: &Path, name: &str) -> anyhow::Result<()> {
    let current = data_dir.join(name);
    let aside = data_dir.join(format!("{name}.outdated"));
    if current.exists() {
        remove_dir(&aside)?;
        std::fs::rename(&current, &aside)
            .with_context(|| format!("cannot rename {}", current.display()))?;
    }
    Ok(())
}

/// Returns the cluster that a data directory belongs to.
///
/// # Errors
/// If `path` is not a data directory, or its `cluster.json` is invalid.
pub fn cluster_of(path: &Path) -> anyhow::Result<(ClusterName, ClusterId)> {
    let shown = path.display();
    let identity = ClusterIdentity::read(path)?.with_context(|| {
        format!(
            "--data-dir: {shown} is not the data directory of a cluster; run landbridge-apiserver serve first"
        )
    })?;
    let max = if identity.max_clusters == 511 {
        MaxClusters::Of511
    } else {
        MaxClusters::Of255
    };
    Ok((
        ClusterName::new(&identity.name)?,
        ClusterId::new(identity.id.into(), max)?,
    ))
}

#[cfg(test)]
mod tests {
    use landbridge_kvstore_schema::Keyspace;

    use super::*;

    fn origin(name: &str, id: u32, max: MaxClusters) -> Origin {
        let keyspace = Keyspace::state(ClusterName::new(name).unwrap());
        Origin {
            keyspace,
            cluster_id: ClusterId::new(id, max).unwrap(),
        }
    }

    #[test]
    fn a_data_directory_belongs_to_one_cluster_and_one_process() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("data");
        assert!(
            cluster_of(&path)
                .unwrap_err()
                .to_string()
                .contains("not the data directory")
        );
        let paris = origin("paris", 7, MaxClusters::Of255);
        let locked = DataDir::open(&path, &paris, None).unwrap();
        assert!(
            DataDir::open(&path, &paris, None)
                .unwrap_err()
                .to_string()
                .contains("in use")
        );
        drop(locked);
        DataDir::open(&path, &paris, None).unwrap();
        assert_eq!(
            cluster_of(&path).unwrap(),
            (paris.keyspace.cluster.clone(), paris.cluster_id)
        );

        for (other, flag, advice) in [
            (
                origin("lyon", 7, MaxClusters::Of255),
                "--cluster: ",
                "set --previous-name to paris",
            ),
            (
                origin("paris", 8, MaxClusters::Of255),
                "--cluster-id: ",
                "Clusters with equal IDs can be connected",
            ),
            (
                origin("paris", 7, MaxClusters::Of511),
                "--max-clusters: ",
                "install the cluster again",
            ),
        ] {
            let error = DataDir::open(&path, &other, None).unwrap_err().to_string();
            assert!(error.starts_with(flag) && error.contains(advice), "{error}");
        }
    }

    #[test]
    fn a_data_directory_is_renamed_only_from_the_name_that_it_has() {
        let dir = tempfile::tempdir().unwrap();
        let name = |name: &str| ClusterName::new(name).unwrap();
        let open = |cluster: &str, previous_name: Option<&str>| {
            let origin = origin(cluster, 7, MaxClusters::Of255);
            let data_dir = DataDir::open(dir.path(), &origin, previous_name.map(name).as_ref())?;
            anyhow::Ok(data_dir.former_names().to_vec())
        };

        assert_eq!(open("paris", None).unwrap(), []);
        open("rome", Some("lyon")).unwrap_err();

        // The flag may stay or go once the directory has the new name.
        for previous_name in [Some("paris"), Some("paris"), None] {
            assert_eq!(open("rome", previous_name).unwrap(), [name("paris")]);
        }

        open("paris", None).unwrap_err();
        assert_eq!(open("paris", Some("rome")).unwrap(), [name("rome")]);
    }
}
