//! Reads the apiserver's pods and nodes from Kubernetes, and maintains the `ConfigMap` that lists
//! the store's members.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::time::Duration;
use std::{fmt, fs, io};

use anyhow::{Context as _, bail, ensure};
use k8s_openapi::api::core::v1 as core;
use kube::api::{ListParams, Patch, PatchParams, PostParams};
use kube::{Api, Client, Error};
use landbridge_kvstore_server::engine::Engine;
use landbridge_pki::private_files::{create_private_dir, write_private};
use serde_json::json;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tracing::{info, warn};

use super::{Member, Members, Pod, Situation, Step};
use crate::store::StoreMembers;
use crate::store::data_dir::{GENERATION, put_aside};
use crate::store::replicas::{Replica, Replicas};

const CONFIG_MAP: &str = "landbridge-members";
const RECORD: &str = "members.json";
/// The `ConfigMap` key from which agents read the store URLs, one per line.
const URLS: &str = "urls";
const PODS: &str = "app.kubernetes.io/name=landbridge-apiserver";

const START_INTERVAL: Duration = Duration::from_secs(1);
const CHECK_INTERVAL: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the pods or nodes of Raft members must be gone before the store is rebuilt without
/// them. The absence may be temporary: a deleted pod often returns to its node, and a kubelet
/// registers a deleted node again.
const CONFIRMATION_TIME: Duration = Duration::from_secs(15);

/// Manages this replica's membership in the store when Kubernetes schedules the replicas.
#[derive(Clone)]
pub(crate) struct Placement {
    client: Client,
    namespace: String,
    data_dir: PathBuf,
    own: Replica,
    /// The URLs at which clients reach this replica's store.
    advertise: Vec<String>,
    raft_port: u16,
}

impl fmt::Debug for Placement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.own.fmt(f)
    }
}

/// The observed state of the replicas, with the resource version of the `ConfigMap` that lists the
/// members.
type Seen = (Situation, Option<String>);

impl Placement {
    pub(crate) fn new(
        client: Client,
        namespace: String,
        data_dir: PathBuf,
        own: Replica,
        advertise: Vec<String>,
    ) -> Self {
        Self {
            client,
            namespace,
            data_dir,
            raft_port: own.port(),
            own,
            advertise,
        }
    }

    /// Polls Kubernetes until it is clear whether this replica starts with its own data, joins the
    /// other replicas or creates a new store. Prepares the data directory accordingly, and returns
    /// the replica list to start the store with.
    ///
    /// Returns `None` if Kubernetes cannot be read but this node has store data. The replica can
    /// then start from that data, which includes the member list.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub(crate) async fn prepare(&self) -> anyhow::Result<Option<Replicas>> {
        let mut last_decision = None;
        let mut decided_at = Instant::now();
        loop {
            let data_generation = self.data_generation()?;
            let (situation, version) = match self.read().await {
                Ok(seen) => seen,
                Err(error) => {
                    warn!(
                        error = format!("{error:#}"),
                        "cannot find the other replicas"
                    );
                    if data_generation.is_some() {
                        return Ok(None);
                    }
                    last_decision = None;
                    sleep(CHECK_INTERVAL).await;
                    continue;
                }
            };

            // Decide how this replica starts, and track how long that decision has been stable. A
            // store is only rebuilt after its members have been gone for `CONFIRMATION_TIME`.
            let step = situation.step(&self.own.name, data_generation.as_deref());
            let mut record = situation.record.clone().unwrap_or_default();
            let decision = Some((step.clone(), record.generation.clone()));
            if decision != last_decision {
                info!(?step, members = ?record.members.keys(), "looked for the other replicas");
                last_decision = decision;
                decided_at = Instant::now();
            }

            let other_replicas = self.others(&situation);
            match step {
                // Include the other members even when starting from local data. That data may still
                // turn out to be outdated and be set aside, and a replica without data creates a new
                // Raft cluster if it is alone in the list.
                Step::Run => {
                    let others = self.other_members(&situation);
                    return Ok(Some(Replicas::after_others(self.own.clone(), others)));
                }
                Step::Join if !other_replicas.is_empty() => {
                    self.start_without_data(&record.generation)?;
                    return Ok(Some(Replicas::after_others(
                        self.own.clone(),
                        other_replicas,
                    )));
                }
                // This replica is listed as a Raft member, but its store data is gone. Tell the
                // other replicas through the members `ConfigMap`.
                Step::ReportLoss => {
                    record
                        .members
                        .entry(self.own.name.clone())
                        .or_default()
                        .has_lost_data = true;
                    self.write(&record, version).await;
                }
                // Create a new store: immediately if no members were lost, and otherwise only
                // once the lost members have had time to return.
                Step::CreateStore(lost_members)
                    if lost_members.is_empty() || decided_at.elapsed() >= CONFIRMATION_TIME =>
                {
                    if self.create_store(&lost_members, version).await? {
                        return Ok(Some(Replicas::after_others(self.own.clone(), Vec::new())));
                    }
                }
                Step::Join | Step::CreateStore(_) | Step::Wait => {}
            }
            sleep(START_INTERVAL).await;
        }
    }

    /// Registers a new store, with this replica as its only member, in the members `ConfigMap`, and
    /// sets old local data aside. Returns `false` if the write fails, for example because another
    /// replica was faster. `gone` names the lost members of the previous store.
    async fn create_store(
        &self,
        gone: &BTreeSet<String>,
        version: Option<String>,
    ) -> anyhow::Result<bool> {
        let record = Members {
            generation: format!("{:016x}", fastrand::u64(..)),
            members: [self.own_member()].into(),
        };
        if !self.write(&record, version).await {
            return Ok(false);
        }

        if !gone.is_empty() {
            warn!(
                ?gone,
                "the store has permanently lost its quorum, rebuilding it from the backup"
            );
        }
        self.start_without_data(&record.generation)?;
        Ok(true)
    }

    /// Polls the apiserver pods in Kubernetes, and keeps the `ConfigMap` that lists the store's
    /// members up to date while this replica is the Raft leader.
    ///
    /// `store` has a value once the store is running. `placed` receives the replicas that have a pod.
    ///
    /// # Errors
    /// If this replica must restart, because the store was rebuilt or has lost its quorum for good.
    pub(crate) async fn follow(
        self,
        store: watch::Receiver<Option<StoreMembers>>,
        placed: watch::Sender<Vec<Replica>>,
    ) -> anyhow::Result<()> {
        let generation = self.generation()?;
        loop {
            if let Ok((situation, version)) = self.read().await {
                // Each rebuild gives the store a new generation ID, so a different ID in the
                // `ConfigMap` means that this replica's data is obsolete.
                let is_current = situation
                    .record
                    .as_ref()
                    .is_none_or(|record| record.generation == generation);
                ensure!(
                    is_current,
                    "another replica has rebuilt the store; this one joins it at its next start"
                );

                let engine = store
                    .borrow()
                    .as_ref()
                    .and_then(StoreMembers::engine)
                    .cloned();
                if let Some(gone) = situation.lost_quorum(&self.own.name)
                    && !engine.as_ref().is_some_and(Engine::has_leader)
                {
                    bail!(
                        "the members on the nodes {gone:?} are gone; this replica rebuilds the store at its next start"
                    );
                }

                placed.send_replace(self.scheduled_replicas(&situation));

                if let Some(engine) = engine.filter(|engine| engine.status().is_leader) {
                    let record = Members {
                        generation: generation.clone(),
                        members: voters(&engine, situation.record.as_ref()),
                    };
                    if situation.record.as_ref() != Some(&record) && !record.members.is_empty() {
                        self.write(&record, version).await;
                    }
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    /// Finds the other replicas at startup when the store is an external etcd. The members
    /// `ConfigMap` then only decides which replica may create the CA.
    pub(crate) async fn prepare_with_external_etcd(&self) -> Replicas {
        loop {
            match self.read().await {
                Ok((situation, version)) => {
                    let mut others = self.other_members(&situation);
                    others.retain(|other| {
                        situation.record.is_some() && situation.nodes.contains_key(&other.name)
                    });
                    let alone = Members {
                        members: [self.own_member()].into(),
                        ..Members::default()
                    };
                    if !others.is_empty() || self.write(&alone, version).await {
                        return Replicas::after_others(self.own.clone(), others);
                    }
                }
                Err(error) => warn!(
                    error = format!("{error:#}"),
                    "cannot find the other replicas"
                ),
            }
            sleep(START_INTERVAL).await;
        }
    }

    /// Keeps the members `ConfigMap` up to date when the store is an external etcd. Each apiserver
    /// pod then runs a proxy to etcd, and `store` lists these proxies as its members.
    ///
    /// Sends the replicas that have a pod to `placed`. Runs until the future is dropped.
    pub(crate) async fn follow_with_external_etcd(
        self,
        store: watch::Receiver<Option<StoreMembers>>,
        placed: watch::Sender<Vec<Replica>>,
    ) -> anyhow::Result<()> {
        loop {
            // Skip the update if this pod is being deleted, because it would keep adding itself to
            // the member list.
            if let Ok((situation, version)) = self.read().await
                && situation
                    .pods
                    .get(&self.own.name)
                    .is_some_and(|pod| pod.url.is_some())
            {
                placed.send_replace(self.scheduled_replicas(&situation));

                let members = store
                    .borrow()
                    .iter()
                    .flat_map(StoreMembers::list)
                    .map(|member| {
                        (
                            member.name,
                            Member {
                                urls: member.client_urls,
                                has_lost_data: false,
                            },
                        )
                    })
                    .collect();
                let record = Members {
                    members,
                    ..Members::default()
                };

                // Rewrite the members `ConfigMap` only if the member names or this replica's own
                // entry are outdated. The other replicas keep their own URLs up to date.
                let is_up_to_date = situation.record.is_some_and(|stored_record| {
                    stored_record.members.keys().eq(record.members.keys())
                        && stored_record.members.get(&self.own.name)
                            == record.members.get(&self.own.name)
                });
                if !is_up_to_date && !record.members.is_empty() {
                    self.write(&record, version).await;
                }
            }
            sleep(CHECK_INTERVAL).await;
        }
    }

    fn own_member(&self) -> (String, Member) {
        (
            self.own.name.clone(),
            Member {
                urls: self.advertise.clone(),
                has_lost_data: false,
            },
        )
    }

    /// Returns all replicas whose pod has an address, with this replica last.
    fn scheduled_replicas(&self, situation: &Situation) -> Vec<Replica> {
        let mut replicas = self.others(situation);
        replicas.push(self.own.clone());
        replicas
    }

    fn others(&self, situation: &Situation) -> Vec<Replica> {
        let others = situation.pods().filter(|(node, _)| **node != self.own.name);
        others
            .filter_map(|(node, pod)| {
                Some(Replica {
                    name: node.clone(),
                    url: pod.url.clone()?,
                })
            })
            .collect()
    }

    fn other_members(&self, situation: &Situation) -> Vec<Replica> {
        let Some(record) = &situation.record else {
            return self.others(situation);
        };
        let others = record
            .members
            .iter()
            .filter(|(name, _)| **name != self.own.name);
        let replica = |(name, member): (&String, &Member)| {
            let (host, _) = member.urls.first()?.rsplit_once(':')?;
            Some(Replica {
                name: name.clone(),
                url: format!("{host}:{}", self.raft_port),
            })
        };
        others.filter_map(replica).collect()
    }

    /// Returns the generation ID of this node's store data, or `None` if there is no data. The ID
    /// changes whenever the store is rebuilt, so it reveals obsolete data.
    fn data_generation(&self) -> anyhow::Result<Option<String>> {
        if self.data_dir.join("store").exists() {
            self.generation().map(Some)
        } else {
            Ok(None)
        }
    }

    fn generation(&self) -> anyhow::Result<String> {
        let path = self.data_dir.join(GENERATION);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => text.with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn start_without_data(&self, generation: &str) -> anyhow::Result<()> {
        create_private_dir(&self.data_dir)?;
        // Move the old store data out of the way, along with the TLS client keys for connected
        // clusters, which may be outdated too. The keys are restored from their Secret.
        ["store", "peers"]
            .into_iter()
            .try_for_each(|part| put_aside(&self.data_dir, part))?;
        Ok(write_private(
            &self.data_dir.join(GENERATION),
            generation.as_bytes(),
        )?)
    }

    async fn read(&self) -> anyhow::Result<Seen> {
        timeout(REQUEST_TIMEOUT, self.read_objects())
            .await
            .context("the Kubernetes API does not respond")?
    }

    async fn read_objects(&self) -> anyhow::Result<Seen> {
        let config_map = self.config_maps().get_opt(CONFIG_MAP).await?;
        // A damaged members `ConfigMap` is replaced as if it were missing.
        let record = config_map.as_ref().and_then(|config_map| {
            serde_json::from_str::<Members>(config_map.data.as_ref()?.get(RECORD)?).ok()
        });
        let mut situation = Situation {
            record,
            ..Situation::default()
        };

        self.read_pods(&mut situation).await?;
        self.read_nodes(&mut situation).await?;

        let version = config_map.and_then(|config_map| config_map.metadata.resource_version);
        Ok((situation, version))
    }

    /// Adds the apiserver pods that are scheduled and have not terminated to `situation`.
    async fn read_pods(&self, situation: &mut Situation) -> anyhow::Result<()> {
        for pod in Api::<core::Pod>::namespaced(self.client.clone(), &self.namespace)
            .list(&ListParams::default().labels(PODS))
            .await?
        {
            let status = pod.status.unwrap_or_default();
            let has_ended = matches!(status.phase.as_deref(), Some("Failed" | "Succeeded"));
            if has_ended {
                continue;
            }
            let Some(node) = pod.spec.and_then(|spec| spec.node_name) else {
                continue;
            };

            // A pod that is being deleted still counts as present, but has no URL and is not ready.
            let node_pod = situation.pods.entry(node).or_default();
            if pod.metadata.deletion_timestamp.is_none() {
                let address = status
                    .host_ip
                    .and_then(|address| address.parse::<IpAddr>().ok());
                let url = address
                    .map(|address| format!("https://{}", SocketAddr::new(address, self.raft_port)));
                let is_ready = status
                    .conditions
                    .iter()
                    .flatten()
                    .any(|condition| condition.type_ == "Ready" && condition.status == "True");
                *node_pod = Pod { url, is_ready };
            }
        }
        Ok(())
    }

    /// Looks up the Node of each store member and apiserver pod, and records in `situation` whether
    /// the node responds. Deleted nodes are left out.
    async fn read_nodes(&self, situation: &mut Situation) -> anyhow::Result<()> {
        let members = situation
            .record
            .iter()
            .flat_map(|record| record.members.keys());
        let names: BTreeSet<String> = members
            .chain(situation.pods.keys())
            .chain([&self.own.name])
            .cloned()
            .collect();

        for name in names {
            if let Some(node) = Api::<core::Node>::all(self.client.clone())
                .get_opt(&name)
                .await?
            {
                // A node is unresponsive if its `Ready` condition is `Unknown`. With `False`, as on
                // a node without a Landbridge agent, the kubelet still responds.
                let mut conditions = node
                    .status
                    .into_iter()
                    .filter_map(|status| status.conditions)
                    .flatten();
                situation.nodes.insert(
                    name,
                    conditions.any(|condition| {
                        condition.type_ == "Ready" && condition.status != "Unknown"
                    }),
                );
            }
        }
        Ok(())
    }

    /// Writes the members `ConfigMap`, unless another replica has changed it since the resource
    /// version `version`. Returns whether the write succeeded.
    async fn write(&self, record: &Members, version: Option<String>) -> bool {
        let urls: Vec<_> = record
            .members
            .values()
            .flat_map(|member| member.urls.clone())
            .collect();
        let mut object = core::ConfigMap::default();
        object.metadata.name = Some(CONFIG_MAP.to_owned());
        object.metadata.resource_version = version;
        object.data = Some(
            [
                (RECORD.to_owned(), json!(record).to_string()),
                (URLS.to_owned(), urls.join("\n")),
            ]
            .into(),
        );

        let written = match object.metadata.resource_version {
            None => {
                self.config_maps()
                    .create(&PostParams::default(), &object)
                    .await
            }
            Some(_) => {
                self.config_maps()
                    .patch(CONFIG_MAP, &PatchParams::default(), &Patch::Merge(&object))
                    .await
            }
        };

        match &written {
            // Do not log a conflict, which only means that another replica updated the `ConfigMap`
            // first.
            Err(Error::Api(status)) if status.code == 409 => {}
            Err(error) => warn!(%error, "cannot write the ConfigMap {CONFIG_MAP}"),
            Ok(_) => info!(members = ?record.members.keys(), "recorded the members of the store"),
        }
        written.is_ok()
    }

    fn config_maps(&self) -> Api<core::ConfigMap> {
        Api::namespaced(self.client.clone(), &self.namespace)
    }
}

/// Returns the `ConfigMap` entries for the store's voting members. A member that was marked as
/// having lost its data keeps that mark until it responds again.
fn voters(engine: &Engine, previous_record: Option<&Members>) -> BTreeMap<String, Member> {
    let voters = engine
        .members()
        .into_iter()
        .filter(|member| !member.is_learner && !member.client_urls.is_empty());
    let local_id = engine.status().member_id;
    let entries = voters.map(|member| {
        let was_lost = previous_record
            .and_then(|record| record.members.get(&member.name))
            .is_some_and(|known| known.has_lost_data);
        let has_lost_data = was_lost && member.id != local_id && !engine.has_contact(member.id);
        (
            member.name,
            Member {
                urls: member.client_urls,
                has_lost_data,
            },
        )
    });
    entries.collect()
}
