//! Backs up the cluster's CA and its client keys for peers to Kubernetes Secrets, and restores
//! them.
//!
//! ```text
//! landbridge-ca         cluster.json    ca.key                  ca.crt    ca.replaced  data-directory
//! landbridge-peer-keys  <peer>.key.pem  <peer>.certificate.pem  <peer>.ca.pem
//! ```
//!
//! - Missing files are restored from the Secrets. Existing files are kept unless they are outdated.
//! - The CA in the Secret only changes when the cluster replaces its CA. Any other difference from
//!   the local CA is reported in the status, because agents and peers trust only one of the two
//!   CAs, and the other CA may have no further copy.
//! - `data-directory` identifies the store data in use, and is the same on all replicas. If the
//!   apiserver moves to another node and back, the store on the first node is outdated. That store
//!   is moved aside, and restored from the backup or from the other replicas.

use std::collections::BTreeMap;
use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use anyhow::{Context, bail};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{Patch, PatchParams, PostParams};
use landbridge_kvstore_schema::{ClusterName, Origin};
use landbridge_pki::AuthorityFiles;
use landbridge_pki::private_files::{create_private_dir, write_private};
use tracing::{info, warn};

use super::{KubernetesObjects, apply};
use crate::store::data_dir::{ClusterIdentity, ID, put_aside, renew_id};

const CA_SECRET: &str = "landbridge-ca";
const KEYS_SECRET: &str = "landbridge-peer-keys";

const CLUSTER: &str = "cluster.json";
const KEY_FILES: [&str; 3] = ["key.pem", "certificate.pem", "ca.pem"];

/// The key in the CA Secret that holds the ID of the store data in use.
const DIRECTORY: &str = "data-directory";

/// The data of a Kubernetes Secret, as values by key.
type Entries = BTreeMap<String, Vec<u8>>;

impl KubernetesObjects {
    /// Restores the missing files of a data directory from Secrets. With `has_replicas`, a replica
    /// without data gets it from the other replicas, and uses the CA in the Secret. Returns `false` only
    /// if the CA Secret is known not to exist.
    ///
    /// # Errors
    /// If the Secrets cannot be read and the directory has no CA, or they belong to another cluster.
    pub async fn restore_files(
        &self,
        data_dir: &Path,
        origin: &Origin,
        previous_name: Option<&ClusterName>,
        has_replicas: bool,
    ) -> anyhow::Result<bool> {
        let secrets = async {
            anyhow::Ok((
                self.secret(CA_SECRET).await?,
                self.secret(KEYS_SECRET).await?,
            ))
        };
        let (ca, keys) = match secrets.await {
            Ok(secrets) => secrets,
            Err(error) if data_dir.join("pki/ca.crt").exists() => {
                warn!(
                    error = format!("{error:#}"),
                    "cannot read the Secrets with the CA and keys, using local files"
                );
                return Ok(true);
            }
            // Fail instead of creating a new CA, with which all agents and peers would lose access.
            Err(error) => return Err(error),
        };

        if let Some(ca) = &ca {
            self.restore_ca(ca, data_dir, origin, previous_name, has_replicas)?;
        }
        restore_peer_keys(&keys.unwrap_or_default(), data_dir)?;
        Ok(ca.is_some())
    }

    /// Brings the data directory in line with the CA Secret, whose data is `ca`. Adopts a newer CA,
    /// moves outdated data aside, and restores a missing CA. Fails if the Secret belongs to another
    /// cluster.
    fn restore_ca(
        &self,
        ca: &Entries,
        data_dir: &Path,
        origin: &Origin,
        previous_name: Option<&ClusterName>,
        has_replicas: bool,
    ) -> anyhow::Result<()> {
        let cluster = ca.get(CLUSTER).map_or_default(Vec::as_slice);
        self.reconcile_names(ca, data_dir, origin, previous_name)?;

        // Adopt the CA in the Secret if it is the successor of the local CA.
        let backed_up_ca = authority_of(ca);
        let pki = data_dir.join("pki");
        if let (Ok(backed_up_ca), Ok(local_ca)) = (&backed_up_ca, AuthorityFiles::read(&pki))
            && backed_up_ca.succeeds(&local_ca)
        {
            backed_up_ca.write(&pki)?;
            info!(secret = CA_SECRET, "the CA of the cluster was replaced");
        }

        put_outdated_aside(data_dir, ca, backed_up_ca.as_ref().ok(), has_replicas)?;
        if !pki.join("ca.crt").exists() {
            let backed_up_ca = backed_up_ca.with_context(|| {
                format!(
                    "Secret {}/{CA_SECRET} is damaged; restore it from a backup",
                    self.namespace
                )
            })?;
            create_private_dir(&pki)?;
            write_private(&data_dir.join(CLUSTER), cluster)?;
            backed_up_ca.write(&pki)?;
            info!(secret = CA_SECRET, "restored the CA of the cluster");
        }

        // A replica without store data will copy it from the other replicas. Give its data
        // directory the ID recorded in the Secret, so that the copy is not later mistaken for
        // outdated data.
        if let Some(id) = ca.get(DIRECTORY)
            && has_replicas
            && !data_dir.join("store").exists()
        {
            write_private(&data_dir.join(ID), id)?;
        }
        Ok(())
    }

    /// Checks that the CA Secret belongs to this cluster. During a rename, the Secret and each data
    /// directory get the new name at different times, so either may be ahead of the other.
    fn reconcile_names(
        &self,
        ca: &Entries,
        data_dir: &Path,
        origin: &Origin,
        previous_name: Option<&ClusterName>,
    ) -> anyhow::Result<()> {
        let mut backed_up = self.identity_in(ca)?;
        let is_renamed = |local: &ClusterIdentity| {
            local.name != backed_up.name
                && (local.former_names.contains(&backed_up.name)
                    || backed_up.former_names.contains(&local.name))
        };
        let Some(local) = ClusterIdentity::read(data_dir)?.filter(is_renamed) else {
            return backed_up.check(&self.ca_secret_name(), origin, previous_name);
        };

        // The directory has been renamed, and the Secret will follow.
        if local.name == origin.keyspace.cluster.as_str()
            && local.former_names.contains(&backed_up.name)
        {
            return Ok(());
        }

        // This node ran no apiserver during a rename, or the rename was given up.
        backed_up.check(&self.ca_secret_name(), origin, previous_name)?;
        backed_up.former_names.insert(local.name);
        Ok(write_private(
            &data_dir.join(CLUSTER),
            &serde_json::to_vec(&backed_up)?,
        )?)
    }

    /// Returns the name and ID with which the cluster last ran, or `None` if it is new.
    ///
    /// # Errors
    /// If the CA Secret cannot be read or is damaged.
    pub(crate) async fn installed_identity(&self) -> anyhow::Result<Option<ClusterIdentity>> {
        let ca = self.secret(CA_SECRET).await?;
        ca.map(|ca| self.identity_in(&ca)).transpose()
    }

    fn identity_in(&self, ca: &Entries) -> anyhow::Result<ClusterIdentity> {
        let copy = ca.get(CLUSTER).map_or_default(Vec::as_slice);
        ClusterIdentity::from_copy(&self.ca_secret_name(), copy)
    }

    fn ca_secret_name(&self) -> String {
        format!("Secret {}/{CA_SECRET}", self.namespace)
    }

    /// Copies the CA and the client keys of a data directory to Secrets, if they have changed.
    ///
    /// # Errors
    /// If a file or Secret cannot be read or written, or the Secret has another CA.
    pub(in crate::backup) async fn copy_files(&self, data_dir: &Path) -> anyhow::Result<()> {
        self.back_up_ca(data_dir).await?;
        self.back_up_peer_keys(data_dir).await
    }

    /// Creates the CA Secret, or updates it after a CA replacement or a change of the store data's
    /// ID. Fails instead of overwriting an unrelated CA, of which the Secret may hold the only
    /// copy.
    async fn back_up_ca(&self, data_dir: &Path) -> anyhow::Result<()> {
        let ca = AuthorityFiles::read(&data_dir.join("pki"))?;
        match self.secret(CA_SECRET).await? {
            None => {
                let mut entries = entries_of(&ca);
                entries.insert(CLUSTER.to_owned(), read(&data_dir.join(CLUSTER))?);
                entries.insert(DIRECTORY.to_owned(), directory_id(data_dir)?);
                let created = self
                    .secrets()
                    .create(&PostParams::default(), &secret(CA_SECRET, entries))
                    .await;
                created.with_context(|| {
                    format!("cannot create Secret {}/{CA_SECRET}", self.namespace)
                })?;
            }
            // The local CA is the successor of the CA in the Secret, so update the Secret.
            Some(copy) if authority_of(&copy).is_ok_and(|copied| ca.succeeds(&copied)) => {
                self.patch_ca(entries_of(&ca)).await?;
            }
            Some(copy) if authority_of(&copy).ok().as_ref() != Some(&ca) => bail!(
                "the CA in Secret {0}/{CA_SECRET} is not the one in {1}, which the cluster uses; if agents \
                 can connect, run: kubectl delete secret --namespace {0} {CA_SECRET}; otherwise stop the \
                 apiserver and remove {1}, so that it is restored from the Secret",
                self.namespace,
                data_dir.join("pki").display()
            ),
            // The CA is already backed up. Only update the Secret's record of the cluster's name,
            // and of which data directory is in use.
            Some(copy) => {
                let mut changes = Entries::from([
                    (CLUSTER.to_owned(), read(&data_dir.join(CLUSTER))?),
                    (DIRECTORY.to_owned(), directory_id(data_dir)?),
                ]);
                changes.retain(|entry, content| copy.get(entry) != Some(content));
                if !changes.is_empty() {
                    self.patch_ca(changes).await?;
                }
            }
        }
        Ok(())
    }

    /// Writes the client keys for peers to their Secret if they differ. Creates no empty Secret.
    async fn back_up_peer_keys(&self, data_dir: &Path) -> anyhow::Result<()> {
        let keys = local_keys(&data_dir.join("peers"))?;
        let backed_up_keys = self.secret(KEYS_SECRET).await?.unwrap_or_default();
        if backed_up_keys != keys {
            apply(&self.secrets(), KEYS_SECRET, &secret(KEYS_SECRET, keys)).await?;
        }
        Ok(())
    }

    /// Overwrites the given keys of the CA Secret, and leaves its other keys unchanged.
    async fn patch_ca(&self, entries: Entries) -> anyhow::Result<()> {
        let patch = Patch::Merge(secret(CA_SECRET, entries));
        let patched = self
            .secrets()
            .patch(CA_SECRET, &PatchParams::default(), &patch)
            .await;
        patched
            .with_context(|| format!("cannot write Secret {}/{CA_SECRET}", self.namespace))
            .map(drop)
    }

    async fn secret(&self, name: &str) -> anyhow::Result<Option<Entries>> {
        let response = self.secrets().get_opt(name).await;
        let response =
            response.with_context(|| format!("cannot read Secret {}/{name}", self.namespace))?;
        let entries = |secret: Secret| secret.data.unwrap_or_default().into_iter();
        Ok(response.map(|secret| {
            entries(secret)
                .map(|(entry, ByteString(content))| (entry, content))
                .collect()
        }))
    }
}

/// Restores the client key of each peer that has no directory in `data_dir`.
fn restore_peer_keys(keys: &Entries, data_dir: &Path) -> anyhow::Result<()> {
    for (peer, files) in by_peer(keys) {
        let dir = data_dir.join("peers").join(peer);
        if dir.exists() {
            continue;
        }

        // Write to a hidden directory and rename it, so that the restore is atomic. Leftover hidden
        // directories are removed at the next start.
        let staging_dir = data_dir.join("peers").join(format!(".{peer}.restored"));
        create_private_dir(&staging_dir)?;
        for (file, content) in files {
            write_private(&staging_dir.join(file), content)?;
        }
        fs::rename(&staging_dir, &dir)
            .with_context(|| format!("cannot create {}", dir.display()))?;
        info!(
            cluster = peer,
            "restored the client key for a connected cluster"
        );
    }
    Ok(())
}

/// Moves outdated files in `data_dir` out of the way. The store and the client keys for peers are
/// outdated if the CA Secret shows that the apiserver has since run with another data directory.
/// The local CA is moved too if the other replicas do not trust it.
fn put_outdated_aside(
    data_dir: &Path,
    ca: &Entries,
    copied: Option<&AuthorityFiles>,
    has_replicas: bool,
) -> anyhow::Result<()> {
    let ids = fs::read(data_dir.join(ID)).unwrap_or_default();
    let is_old = |current: &Vec<u8>| !ids.split(|byte| *byte == b'\n').any(|id| id == current);
    let has_old_store = data_dir.join("store").exists() && ca.get(DIRECTORY).is_some_and(is_old);

    let local = AuthorityFiles::read(&data_dir.join("pki")).ok();
    let is_other = |local: &AuthorityFiles| {
        copied.is_none_or(|copied| copied != local && !local.succeeds(copied))
    };
    let has_other_ca = has_replicas && local.as_ref().is_some_and(is_other);

    let outdated: &[&str] = match (has_other_ca, has_old_store) {
        (true, _) => &["pki", "store", "peers"],
        (false, true) => &["store", "peers"],
        (false, false) => &[],
    };
    for name in outdated {
        put_aside(data_dir, name)?;
        info!(data_dir = %data_dir.display(), name, "moved outdated data aside, because another data directory has been used since");
    }
    Ok(())
}

/// Extracts the CA certificates and keys from the data of the CA Secret.
///
/// # Errors
/// Fails if `ca.crt` or `ca.key` is missing or is not valid UTF-8.
fn authority_of(secret: &Entries) -> anyhow::Result<AuthorityFiles> {
    let text = |entry: &str| {
        let content = secret
            .get(entry)
            .with_context(|| format!("it has no entry {entry}"))?;
        String::from_utf8(content.clone())
            .with_context(|| format!("its entry {entry} is not valid UTF-8"))
    };
    let replaced = text("ca.replaced").unwrap_or_default();
    Ok(AuthorityFiles {
        certificates: text("ca.crt")?,
        keys: text("ca.key")?,
        replaced,
    })
}

fn entries_of(ca: &AuthorityFiles) -> Entries {
    let AuthorityFiles {
        certificates,
        keys,
        replaced,
    } = ca.clone();
    let entries = [
        ("ca.crt", certificates),
        ("ca.key", keys),
        ("ca.replaced", replaced),
    ];
    entries
        .into_iter()
        .map(|(entry, text)| (entry.to_owned(), text.into_bytes()))
        .collect()
}

/// Returns the ID that identifies the store data in `data_dir`, creating the ID if it is missing.
fn directory_id(data_dir: &Path) -> anyhow::Result<Vec<u8>> {
    let path = data_dir.join(ID);
    if !path.exists() {
        renew_id(data_dir)?;
    }
    let ids = read(&path)?;
    Ok(ids
        .split(|byte| *byte == b'\n')
        .next()
        .unwrap_or_default()
        .to_vec())
}

fn secret(name: &str, entries: Entries) -> Secret {
    let mut secret = Secret::default();
    secret.metadata.name = Some(name.to_owned());
    secret.data = Some(
        entries
            .into_iter()
            .map(|(entry, content)| (entry, ByteString(content)))
            .collect(),
    );
    secret
}

fn read(path: &Path) -> anyhow::Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("cannot read {}", path.display()))
}

/// Groups the key files by peer. Omits peers that lack a file or have an invalid name.
fn by_peer(entries: &Entries) -> BTreeMap<&str, BTreeMap<&str, &[u8]>> {
    let mut peers: BTreeMap<&str, BTreeMap<&str, &[u8]>> = BTreeMap::new();
    for (entry, content) in entries {
        let Some((peer, file)) = entry.split_once('.') else {
            continue;
        };
        if ClusterName::new(peer).is_ok() && KEY_FILES.contains(&file) {
            peers.entry(peer).or_default().insert(file, content);
        }
    }
    peers.retain(|_, files| files.len() == KEY_FILES.len());
    peers
}

/// Reads the client key files of all peers, keyed by `<peer>.<file>` as in the backup Secret.
fn local_keys(dir: &Path) -> anyhow::Result<Entries> {
    let mut keys = Entries::new();
    let entries = match fs::read_dir(dir) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(keys),
        entries => entries.with_context(|| format!("cannot read directory {}", dir.display()))?,
    };
    for entry in entries {
        let entry = entry?;
        let peer = entry.file_name().to_string_lossy().into_owned();
        if ClusterName::new(&peer).is_err() {
            continue;
        }
        for file in KEY_FILES {
            let path = entry.path().join(file);
            let content = match fs::read(&path) {
                // Skip missing files, because a new peer's key has no certificate yet.
                Err(error)
                    if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::NotADirectory) =>
                {
                    continue;
                }
                content => content.with_context(|| format!("cannot read {}", path.display()))?,
            };
            keys.insert(format!("{peer}.{file}"), content);
        }
    }
    Ok(keys)
}
