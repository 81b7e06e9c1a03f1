//! Reads the pods and nodes of the replicas, and keeps the record of the members.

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
/// How long members must be gone before the store is rebuilt. A deleted pod often returns to its
/// node, and a kubelet registers a deleted node again.
const CONFIRMATION_TIME: Duration = Duration::from_secs(15);

/// Manages this replica's membership in the store when Kubernetes schedules the replicas.
#[derive(Clone)]
pub(crate) struct Placement {
    client: Client,
    namespace: String,
    data_dir: PathBuf,
    own: Replica,
    /// Where clients reach this replica.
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

    /// Waits until this replica knows how to start, and prepares its data directory. Returns the replicas to start with.
    ///
    /// # Errors
    /// If the directory is not writable.
    pub(crate) async fn prepare(&self) -> anyhow::Result<Replicas> {
        let mut last_state = None;
        let mut state_since = Instant::now();
        loop {
            let data_generation = self
                .data_dir
                .join("store")
                .exists()
                .then(|| self.generation())
                .transpose()?;
            let (situation, version) = match self.read().await {
                Ok(seen) => seen,
                Err(error) => {
                    warn!(
                        error = format!("{error:#}"),
                        "cannot find the other replicas"
                    );
                    if data_generation.is_some() {
                        // The local data includes the member list, so the store can start anyway.
                        return Ok(Replicas::after_others(self.own.clone(), Vec::new()));
                    }
                    last_state = None;
                    sleep(CHECK_INTERVAL).await;
                    continue;
                }
            };

            let step = situation.step(&self.own.name, data_generation.as_deref());
            let mut record = situation.record.clone().unwrap_or_default();
            let state = Some((step.clone(), record.generation.clone()));
            if state != last_state {
                info!(?step, members = ?record.members.keys(), "looked for the other replicas");
                last_state = state;
                state_since = Instant::now();
            }

            match step {
                // List the other members too. A replica that never finished joining would create a
                // new cluster if it were alone in the list.
                Step::Run => {
                    return Ok(Replicas::after_others(
                        self.own.clone(),
                        self.other_members(&situation),
                    ));
                }
                Step::Join if !self.others(&situation).is_empty() => {
                    self.start_without_data(&record.generation)?;
                    return Ok(Replicas::after_others(
                        self.own.clone(),
                        self.others(&situation),
                    ));
                }
                Step::ReportLoss => {
                    record
                        .members
                        .entry(self.own.name.clone())
                        .or_default()
                        .has_lost_data = true;
                    self.write(&record, version).await;
                }
                Step::Found(gone)
                    if gone.is_empty() || state_since.elapsed() >= CONFIRMATION_TIME =>
                {
                    let generation = format!("{:016x}", fastrand::u64(..));
                    let record = Members {
                        generation,
                        members: [self.own_member()].into(),
                    };
                    if self.write(&record, version).await {
                        if !gone.is_empty() {
                            warn!(
                                ?gone,
                                "the store has lost its majority for good, rebuilding it from its copies"
                            );
                        }
                        self.start_without_data(&record.generation)?;
                        return Ok(Replicas::after_others(self.own.clone(), Vec::new()));
                    }
                }
                Step::Join | Step::Found(_) | Step::Wait => {}
            }
            sleep(START_INTERVAL).await;
        }
    }

    /// Keeps the member record up to date while this replica is the leader.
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
                if let Some(gone) = situation.lost_majority(&self.own.name)
                    && !engine.as_ref().is_some_and(Engine::has_leader)
                {
                    bail!(
                        "the members on the nodes {gone:?} are gone; this replica rebuilds the store at its next start"
                    );
                }

                placed.send_replace(
                    self.others(&situation)
                        .into_iter()
                        .chain([self.own.clone()])
                        .collect(),
                );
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

    /// The variant of [`Placement::prepare`] for an external etcd. The members `ConfigMap` then
    /// only decides which replica may create the CA.
    pub(crate) async fn prepare_without_data(&self) -> Replicas {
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

    /// [`Placement::follow`] with an external etcd: each pod is a member. Runs until the future is dropped.
    pub(crate) async fn follow_without_data(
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
                placed.send_replace(
                    self.others(&situation)
                        .into_iter()
                        .chain([self.own.clone()])
                        .collect(),
                );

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

                let is_known = situation.record.is_some_and(|known| {
                    known.members.keys().eq(record.members.keys())
                        && known.members.get(&self.own.name) == record.members.get(&self.own.name)
                });
                if !is_known && !record.members.is_empty() {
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

    fn generation(&self) -> anyhow::Result<String> {
        let path = self.data_dir.join(GENERATION);
        match fs::read_to_string(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(String::new()),
            text => text.with_context(|| format!("cannot read {}", path.display())),
        }
    }

    fn start_without_data(&self, generation: &str) -> anyhow::Result<()> {
        create_private_dir(&self.data_dir)?;
        // The keys for peers may be outdated, too. They are restored from their Secret.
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

    /// Adds the apiserver pods that are scheduled and have not ended.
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

            let known = situation.pods.entry(node).or_default();
            if pod.metadata.deletion_timestamp.is_none() {
                let address = status
                    .host_ip
                    .and_then(|address| address.parse::<IpAddr>().ok());
                *known =
                    Pod {
                        url: address.map(|address| {
                            format!("https://{}", SocketAddr::new(address, self.raft_port))
                        }),
                        is_ready: status.conditions.iter().flatten().any(|condition| {
                            condition.type_ == "Ready" && condition.status == "True"
                        }),
                    };
            }
        }
        Ok(())
    }

    /// Adds the nodes of all members and pods, and whether each node responds.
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
                // A node without an agent responds, although it is not Ready.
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

/// Returns the voting members. A member's data loss stays recorded until the member responds.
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
