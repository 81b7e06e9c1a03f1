//! The CA and the client keys for peers, in Secrets.
//!
//! ```text
//! landbridge-ca         cluster.json    ca.key                  ca.crt    ca.replaced  data-directory
//! landbridge-peer-keys  <peer>.key.pem  <peer>.certificate.pem  <peer>.ca.pem
//! ```
//!
//! - Files that exist are never changed. Those that are missing are restored.
//! - The CA in the Secret changes only if the cluster replaces it. If it differs from the local one, the status says so:
//!   agents and peers trust only one of them, and the other may be the only copy.
//! - `data-directory` is the ID of the store's data in use. All replicas have it. After the apiserver has moved to
//!   another node and back, the store there is outdated. It is put aside, and restored from the copies or the others.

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
use crate::store::data_dir::{ID, check_copy, put_aside, renew_id};

const CA_SECRET: &str = "landbridge-ca";
const KEYS_SECRET: &str = "landbridge-peer-keys";

const CLUSTER: &str = "cluster.json";
const KEY_FILES: [&str; 3] = ["key.pem", "certificate.pem", "ca.pem"];

/// Entry of the Secret with the ID of the store's data.
const DIRECTORY: &str = "data-directory";

/// Content of a Secret.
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
            self.restore_ca(ca, data_dir, origin, has_replicas)?;
        }
        restore_peer_keys(&keys.unwrap_or_default(), data_dir)?;
        Ok(ca.is_some())
    }

    /// Brings the data directory in line with the CA Secret, whose entries are `ca`.
    fn restore_ca(
        &self,
        ca: &Entries,
        data_dir: &Path,
        origin: &Origin,
        has_replicas: bool,
    ) -> anyhow::Result<()> {
        let cluster = ca.get(CLUSTER).map(Vec::as_slice).unwrap_or_default();
        check_copy(
            &format!("Secret {}/{CA_SECRET}", self.namespace),
            cluster,
            origin,
        )?;

        let copied = authority_of(ca);
        let pki = data_dir.join("pki");
        if let (Ok(copied), Ok(local)) = (&copied, AuthorityFiles::read(&pki))
            && copied.succeeds(&local)
        {
            copied.write(&pki)?;
            info!(secret = CA_SECRET, "the CA of the cluster was replaced");
        }

        put_outdated_aside(data_dir, ca, copied.as_ref().ok(), has_replicas)?;
        if !pki.join("ca.crt").exists() {
            let copied = copied.with_context(|| {
                format!(
                    "Secret {}/{CA_SECRET} is damaged; restore it from a backup",
                    self.namespace
                )
            })?;
            create_private_dir(&pki)?;
            write_private(&data_dir.join(CLUSTER), cluster)?;
            copied.write(&pki)?;
            info!(secret = CA_SECRET, "restored the CA of the cluster");
        }

        // A replica without a store gets the current data from the others.
        if let Some(id) = ca.get(DIRECTORY)
            && has_replicas
            && !data_dir.join("store").exists()
        {
            write_private(&data_dir.join(ID), id)?;
        }
        Ok(())
    }

    /// Copies the CA and the client keys of a data directory to Secrets, if they have changed.
    ///
    /// # Errors
    /// If a file or Secret cannot be read or written, or the Secret has another CA.
    pub(in crate::backup) async fn copy_files(&self, data_dir: &Path) -> anyhow::Result<()> {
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
            Some(copy) => {
                let id = directory_id(data_dir)?;
                if copy.get(DIRECTORY) != Some(&id) {
                    self.patch_ca(Entries::from([(DIRECTORY.to_owned(), id)]))
                        .await?;
                }
            }
        }

        let keys = local_keys(&data_dir.join("peers"))?;
        let copied = self.secret(KEYS_SECRET).await?;
        if copied.as_ref() != Some(&keys) && !(copied.is_none() && keys.is_empty()) {
            apply(&self.secrets(), KEYS_SECRET, &secret(KEYS_SECRET, keys)).await?;
        }
        Ok(())
    }

    /// Replaces some entries of the Secret with the CA.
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

/// Moves the store directory aside if its data is outdated, and the CA if other replicas do not
/// trust it.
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
        info!(data_dir = %data_dir.display(), name, "put outdated data aside, another data directory was used since");
    }
    Ok(())
}

/// Returns the CA in the Secret.
///
/// # Errors
/// If an entry is missing or no text.
fn authority_of(secret: &Entries) -> anyhow::Result<AuthorityFiles> {
    let text = |entry: &str| {
        let content = secret
            .get(entry)
            .with_context(|| format!("it has no entry {entry}"))?;
        String::from_utf8(content.clone()).with_context(|| format!("its entry {entry} is no text"))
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

/// Returns the ID of the store's data in a directory.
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

/// Reads the client keys in use, with the names that they have in the Secret.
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
            // A key without certificate is not in use yet.
            if let Ok(content) = fs::read(entry.path().join(file)) {
                keys.insert(format!("{peer}.{file}"), content);
            }
        }
    }
    Ok(keys)
}
