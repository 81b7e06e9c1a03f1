//! Connections to the clusters on a traced path, opened on demand.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};

use crate::client::admin::CALL_TIMEOUT;
use crate::client::contexts::{Access, Contexts};
use crate::client::mesh::{Member, Mesh};

pub(super) struct Clusters<'a> {
    contexts: &'a Contexts,
    /// The open connections, keyed by the cluster's name in the mesh.
    members: BTreeMap<String, Member>,
    /// Whether a connection to every configured cluster has been attempted.
    has_tried_all: bool,
}

impl<'a> Clusters<'a> {
    pub(super) const fn new(contexts: &'a Contexts) -> Self {
        Self {
            contexts,
            members: BTreeMap::new(),
            has_tried_all: false,
        }
    }

    /// Returns the only configured cluster, as the default for a pod or service `name` that omits
    /// its cluster. Fails if several clusters are configured.
    pub(super) fn only(&self, name: &str) -> anyhow::Result<String> {
        let contexts = self.contexts.find_all(&[])?;
        if let [context] = &contexts[..] {
            return Ok(context.name.clone());
        }

        let names: Vec<_> = contexts
            .iter()
            .map(|context| context.name.as_str())
            .collect();
        bail!(
            "name the cluster of {name}: {}/{name} ({})",
            names[0],
            names.join(", ")
        )
    }

    /// Connects to the cluster of a context, and returns the cluster's name in the mesh.
    pub(super) async fn open(&mut self, context: &str) -> anyhow::Result<String> {
        let open_member = self
            .members
            .iter()
            .find(|(_, member)| member.cluster.context.name == context);
        if let Some((name, _)) = open_member {
            return Ok(name.clone());
        }

        let member = Member::open(self.contexts.find(context)?).await?;
        let name = member.name.clone();
        self.members.insert(name.clone(), member);
        Ok(name)
    }

    /// Returns the open connection to the cluster with this mesh name.
    pub(super) fn member(&self, name: &str) -> Option<&Member> {
        self.members.get(name)
    }

    /// Returns the connection to the cluster that is called `name` in the mesh, and opens it if
    /// necessary.
    pub(super) async fn find(&mut self, name: &str) -> anyhow::Result<&Member> {
        if self
            .members
            .values()
            .any(|member| member.cilium_peers.iter().any(|peer| peer == name))
        {
            bail!(
                "cluster {name} runs Cilium, so its policies are not known here: see `hubble observe` there"
            );
        }

        if !self.members.contains_key(name) && self.open(name).await.is_err() && !self.has_tried_all
        {
            // The `clusterctl` configuration may list the cluster under a name other than its name
            // in the mesh, so connect to all configured clusters to find it.
            self.has_tried_all = true;
            for member in Mesh::open(self.contexts, &[], CALL_TIMEOUT).await.members {
                self.members.entry(member.name.clone()).or_insert(member);
            }
        }

        self.members.get(name).with_context(|| {
            format!("cluster {name} does not respond, or is not in the configuration of clusterctl")
        })
    }

    /// Returns the shell pipe or redirection that applies a printed manifest to the cluster.
    pub(super) fn apply_command(&self, name: &str) -> String {
        match self
            .members
            .get(name)
            .map(|member| &member.cluster.context.access)
        {
            Some(Access::Kubernetes { context, .. }) => {
                format!("| kubectl --context {context} apply -f -")
            }
            _ => format!("> FILE.yaml, in the folder with the manifests of cluster {name}"),
        }
    }
}
