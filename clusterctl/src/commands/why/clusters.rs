//! The clusters that take part in an answer. They are opened when they are needed.

use std::collections::BTreeMap;

use anyhow::{Context as _, bail};

use crate::client::admin::CALL_TIMEOUT;
use crate::client::contexts::{Access, Contexts};
use crate::client::mesh::{Member, Mesh};

pub(super) struct Clusters<'a> {
    contexts: &'a Contexts,
    /// By the name that they call themselves.
    members: BTreeMap<String, Member>,
    /// Whether all clusters of the configuration were tried.
    has_all: bool,
}

impl<'a> Clusters<'a> {
    pub(super) const fn new(contexts: &'a Contexts) -> Self {
        Self {
            contexts,
            members: BTreeMap::new(),
            has_all: false,
        }
    }

    /// Returns the context for a name without a cluster, if there is only one.
    pub(super) fn only(&self, name: &str) -> anyhow::Result<String> {
        let all = self.contexts.find_all(&[])?;
        if let [only] = &all[..] {
            return Ok(only.name.clone());
        }
        let names: Vec<_> = all.iter().map(|context| context.name.as_str()).collect();
        bail!(
            "name the cluster of {name}: {}/{name} ({})",
            names[0],
            names.join(", ")
        )
    }

    /// Opens the cluster of a context. Returns the name that it calls itself.
    pub(super) async fn open(&mut self, context: &str) -> anyhow::Result<String> {
        let known = self
            .members
            .iter()
            .find(|(_, member)| member.cluster.context.name == context);
        if let Some((name, _)) = known {
            return Ok(name.clone());
        }
        let member = Member::open(self.contexts.find(context)?).await?;
        let name = member.name.clone();
        self.members.insert(name.clone(), member);
        Ok(name)
    }

    /// Returns an open cluster by its own name.
    pub(super) fn member(&self, name: &str) -> Option<&Member> {
        self.members.get(name)
    }

    /// Finds a cluster by its own name, and opens it.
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
        if !self.members.contains_key(name) && self.open(name).await.is_err() && !self.has_all {
            // Its context has another name.
            self.has_all = true;
            for member in Mesh::open(self.contexts, &[], CALL_TIMEOUT).await.members {
                self.members.entry(member.name.clone()).or_insert(member);
            }
        }
        self.members.get(name).with_context(|| {
            format!("cluster {name} does not respond, or is not in the configuration of clusterctl")
        })
    }

    /// Returns how a manifest from standard input gets into a cluster.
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
