//! Looks up clusters by name in the configuration file, the running demo and the kubeconfig.
//!
//! ```yaml
//! # ~/.config/landbridge/clusterctl.yaml
//! clusters:
//!   - name: a
//!     admin: unix:///run/landbridge/admin.sock
//!   - name: paris
//!     context: admin@paris    # of the kubeconfig
//! ```

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::OnceLock;
use std::{env, fmt, fs};

use anyhow::{Context as _, anyhow, bail};
use clap::Args;
use kube::config::Kubeconfig;
use serde::Deserialize;

use crate::client::kubernetes::read_kubeconfig;

/// The socket of the admin API on a machine that runs an apiserver.
const LOCAL_SOCKET: &str = "/run/landbridge/admin.sock";

/// The name of this machine's cluster if there is no configuration file.
const LOCAL: &str = "local";

const CONFIG_VARIABLE: &str = "CLUSTERCTL_CONFIG";

/// The directory in which `clusterctl demo up` stores its configuration, in a subfolder named after
/// its lab (test environment).
const LABS: &str = "/run/landbridge/lab";
const LAB_VARIABLE: &str = "CLUSTERCTL_LAB";

/// The flags that select the files with the names of clusters.
#[derive(Args, Clone, Debug, Default)]
pub(crate) struct Contexts {
    /// Configuration file that lists the clusters [default: ~/.config/landbridge/clusterctl.yaml]
    ///
    /// Each cluster has either an admin API address or a kubeconfig context:
    /// `clusters: [{name: a, admin: "unix:///run/landbridge/admin.sock"}, {name: paris, context: admin@paris}]`.
    #[arg(long, env = CONFIG_VARIABLE, value_name = "FILE")]
    config: Option<PathBuf>,
    /// Path to the kubeconfig file. Its contexts can be used as cluster names [default: KUBECONFIG
    /// or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// The parsed kubeconfig. It is cached because a mesh may have hundreds of contexts to resolve.
    #[arg(skip)]
    loaded: OnceLock<Kubeconfig>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Config {
    clusters: Vec<Entry>,
}

/// A cluster in the configuration file.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
struct Entry {
    name: String,
    admin: Option<String>,
    context: Option<String>,
}

/// A cluster, and how to reach its admin API.
#[derive(Clone, Debug)]
pub(crate) struct ClusterContext {
    /// The name used on the command line, which may differ from the cluster's name in the mesh.
    pub(crate) name: String,
    pub(crate) access: Access,
}

/// The result of looking up a context name in the kubeconfig.
enum ContextLookup {
    Found(ClusterContext),
    Missing { available_contexts: Vec<String> },
}

/// How to reach the admin API of a cluster.
#[derive(Clone, Debug)]
pub(crate) enum Access {
    /// The admin API is reached through a Unix socket on this machine.
    Socket(PathBuf),
    /// The admin API is reached through a port-forward of the Kubernetes API.
    Kubernetes {
        kubeconfig: Box<Kubeconfig>,
        context: String,
    },
    /// The configuration entry is invalid for this reason. Commands treat the cluster as unreachable.
    Invalid(String),
}

impl fmt::Display for Access {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Socket(path) => write!(f, "unix://{}", path.display()),
            Self::Kubernetes { context, .. } => {
                write!(f, "the Kubernetes API of context {context}")
            }
            Self::Invalid(reason) => f.write_str(reason),
        }
    }
}

/// No source of clusters has the name that the user has given.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnknownCluster(String);

impl Contexts {
    /// Selects the configuration files that apply when no flags are given.
    pub(crate) fn from_environment() -> Self {
        Self {
            config: env::var_os(CONFIG_VARIABLE).map(PathBuf::from),
            ..Self::default()
        }
    }

    /// Returns the names of all clusters, for completions. Ignores files that cannot be read.
    pub(crate) fn names(&self) -> BTreeSet<String> {
        let config = self.load().ok().and_then(|(_, config)| config);
        let demo = self.demo().ok().flatten().map(|(_, config)| config);
        let entries = config
            .into_iter()
            .chain(demo)
            .flat_map(|config| config.clusters);

        let contexts = self
            .kubeconfig()
            .into_iter()
            .flat_map(|kubeconfig| &kubeconfig.contexts);
        let contexts = contexts.map(|context| context.name.clone());
        entries.map(|entry| entry.name).chain(contexts).collect()
    }

    /// Resolves a cluster name from the command line. The first match wins, in this order: a
    /// `unix://` address, the configuration file, the running demo, a kubeconfig context, and the
    /// name `local` if there is no configuration file.
    ///
    /// # Errors
    /// [`UnknownCluster`], which lists the known clusters, or another error if a file cannot be read.
    pub(crate) fn find(&self, name: &str) -> anyhow::Result<ClusterContext> {
        if let Some(path) = name.strip_prefix("unix://") {
            return Ok(ClusterContext {
                name: name.to_owned(),
                access: Access::Socket(path.into()),
            });
        }

        let (path, config) = self.load()?;
        let entries = config.map(|config| config.clusters);
        if let Some(entry) = entries.iter().flatten().find(|entry| entry.name == name) {
            return Ok(self.resolve(&path, entry));
        }

        // Demo clusters take precedence over the kubeconfig, so that a command meant for the demo
        // cannot drain a real cluster.
        let demo = self.demo();
        if let Ok(Some((path, demo))) = &demo
            && let Some(entry) = demo.clusters.iter().find(|entry| entry.name == name)
        {
            return Ok(self.resolve(path, entry));
        }

        let contexts = match self.kubernetes(name) {
            Ok(ContextLookup::Found(cluster)) => return Ok(cluster),
            Ok(ContextLookup::Missing { available_contexts }) => list(available_contexts.iter()),
            // An unreadable kubeconfig is an error only if the user has passed `--kubeconfig`.
            Err(error) if self.kubeconfig.is_some() => return Err(error),
            Err(_) => "none".to_owned(),
        };
        if name == LOCAL && entries.is_none() {
            return Ok(local());
        }

        // The cluster name is unknown, so list the clusters of the configuration file, the demo and
        // the kubeconfig in the error.
        let configured_names = list(entries.iter().flatten().map(|entry| &entry.name));
        let demo_hint = match &demo {
            Ok(Some((_, demo))) => {
                format!(
                    "; the demo has {}",
                    list(demo.clusters.iter().map(|entry| &entry.name))
                )
            }
            Ok(None) => String::new(),
            Err(_) => "; a cluster of `demo up` needs sudo".to_owned(),
        };
        let message = format!(
            "unknown cluster {name:?}: {} has {configured_names}, and the kubeconfig has the contexts {contexts}; add it to one of \
             them, or use the address of its admin API, such as unix://{LOCAL_SOCKET}{demo_hint}",
            path.display()
        );
        Err(UnknownCluster(message).into())
    }

    /// Finds the named clusters. If `names` is empty, returns all clusters in the configuration
    /// file, or the default clusters if there is no such file.
    pub(crate) fn find_all(&self, names: &[String]) -> anyhow::Result<Vec<ClusterContext>> {
        if !names.is_empty() {
            return names.iter().map(|name| self.find(name)).collect();
        }

        let (path, config) = self.load()?;
        let Some(config) = config else {
            return self.default_clusters(&path);
        };

        if config.clusters.is_empty() {
            bail!(
                "{} has no clusters: add one, or name the address of an admin API",
                path.display()
            );
        }
        Ok(config
            .clusters
            .iter()
            .map(|entry| self.resolve(&path, entry))
            .collect())
    }

    /// Returns the clusters to use without a configuration file. In order of preference, these are
    /// the demo clusters, this machine's cluster, or the current kubeconfig context.
    fn default_clusters(&self, config_path: &Path) -> anyhow::Result<Vec<ClusterContext>> {
        if let Ok(Some((demo_path, demo))) = self.demo() {
            return Ok(demo
                .clusters
                .iter()
                .map(|entry| self.resolve(&demo_path, entry))
                .collect());
        }
        if Path::new(LOCAL_SOCKET).exists() {
            return Ok(vec![local()]);
        }

        let current_context = self
            .kubeconfig()
            .ok()
            .and_then(|kubeconfig| kubeconfig.current_context.clone());
        let current_context = current_context.with_context(|| {
            format!(
                "no cluster is known: name one, add it to {}, or set the current context of the kubeconfig",
                config_path.display()
            )
        })?;
        Ok(vec![self.find(&current_context)?])
    }

    fn resolve(&self, path: &Path, entry: &Entry) -> ClusterContext {
        let access = self
            .access(path, entry)
            .unwrap_or_else(|error| Access::Invalid(format!("{error:#}")));
        ClusterContext {
            name: entry.name.clone(),
            access,
        }
    }

    fn access(&self, path: &Path, entry: &Entry) -> anyhow::Result<Access> {
        let path = path.display();
        let name = &entry.name;
        match (&entry.admin, &entry.context) {
            (Some(admin), None) => {
                let socket = admin.strip_prefix("unix://").with_context(|| {
                    format!(
                        "cluster {name} has the admin address {admin:?}: change it in {path} to unix:///path"
                    )
                })?;
                Ok(Access::Socket(socket.into()))
            }
            (None, Some(context)) => {
                match self
                    .kubernetes(context)
                    .with_context(|| format!("cluster {name}"))?
                {
                    ContextLookup::Found(cluster) => Ok(cluster.access),
                    ContextLookup::Missing { available_contexts } => bail!(
                        "cluster {name} has the context {context:?} in {path}, but the kubeconfig has: {}",
                        list(available_contexts.iter())
                    ),
                }
            }
            _ => bail!("cluster {name} in {path} needs either `admin` or `context`"),
        }
    }

    /// Looks up a context in the kubeconfig. Fails only if the kubeconfig cannot be read.
    fn kubernetes(&self, context: &str) -> anyhow::Result<ContextLookup> {
        let kubeconfig = self.kubeconfig()?;
        let entries = &kubeconfig.contexts;
        if !entries.iter().any(|entry| entry.name == context) {
            let available_contexts = entries.iter().map(|entry| entry.name.clone()).collect();
            return Ok(ContextLookup::Missing { available_contexts });
        }

        let access = Access::Kubernetes {
            kubeconfig: Box::new(single_context(kubeconfig, context)),
            context: context.to_owned(),
        };
        Ok(ContextLookup::Found(ClusterContext {
            name: context.to_owned(),
            access,
        }))
    }

    fn kubeconfig(&self) -> anyhow::Result<&Kubeconfig> {
        if let Some(loaded) = self.loaded.get() {
            return Ok(loaded);
        }
        let kubeconfig = read_kubeconfig(self.kubeconfig.as_deref())?;
        Ok(self.loaded.get_or_init(|| kubeconfig))
    }

    /// Returns the path and content of the configuration file. Only the default file may be missing.
    fn load(&self) -> anyhow::Result<(PathBuf, Option<Config>)> {
        let path = match &self.config {
            Some(path) => path.clone(),
            None => default_path()?,
        };
        if self.config.is_none() && matches!(fs::exists(&path), Ok(false)) {
            return Ok((path, None));
        }
        let config = read(&path)?;
        Ok((path, Some(config)))
    }

    /// Whether a cluster belongs to `clusterctl demo up`.
    pub(crate) fn is_demo(&self, context: &ClusterContext) -> bool {
        let Access::Socket(path) = &context.access else {
            return false;
        };
        let demo = self
            .demo()
            .ok()
            .flatten()
            .map_or_default(|(_, config)| config.clusters);
        let mut sockets = demo
            .iter()
            .filter_map(|entry| entry.admin.as_ref()?.strip_prefix("unix://"));
        sockets.any(|socket| Path::new(socket) == path)
    }

    /// Returns the path and content of the configuration file that `clusterctl demo up` wrote. Returns
    /// `None` if no demo is running, or if the user has passed `--config` or `--kubeconfig`.
    fn demo(&self) -> anyhow::Result<Option<(PathBuf, Config)>> {
        if self.config.is_some() || self.kubeconfig.is_some() {
            return Ok(None);
        }

        let lab = env::var_os(LAB_VARIABLE).unwrap_or_else(|| "demo".into());
        let path = Path::new(LABS).join(lab).join("clusterctl.yaml");
        if !fs::exists(&path).context("cannot look for the clusters of `demo up`")? {
            return Ok(None);
        }
        Ok(Some((path.clone(), read(&path)?)))
    }
}

/// Returns a kubeconfig that contains only the named context, its cluster and its user.
fn single_context(kubeconfig: &Kubeconfig, name: &str) -> Kubeconfig {
    let contexts = kubeconfig
        .contexts
        .iter()
        .filter(|entry| entry.name == name);
    let contexts: Vec<_> = contexts.cloned().collect();
    let context = contexts.first().and_then(|entry| entry.context.as_ref());
    let cluster = context.map(|context| &context.cluster);
    let user = context.and_then(|context| context.user.as_ref());

    let clusters = kubeconfig
        .clusters
        .iter()
        .filter(|entry| Some(&entry.name) == cluster);
    let users = kubeconfig
        .auth_infos
        .iter()
        .filter(|entry| Some(&entry.name) == user);
    Kubeconfig {
        clusters: clusters.cloned().collect(),
        auth_infos: users.cloned().collect(),
        contexts,
        ..Kubeconfig::default()
    }
}

fn read(path: &Path) -> anyhow::Result<Config> {
    let text =
        fs::read_to_string(path).with_context(|| format!("cannot read {}", path.display()))?;
    serde_saphyr::from_str(&text)
        .map_err(|error| anyhow!("invalid configuration {}: {error}", path.display()))
}

fn local() -> ClusterContext {
    ClusterContext {
        name: LOCAL.to_owned(),
        access: Access::Socket(LOCAL_SOCKET.into()),
    }
}

fn list<'a>(names: impl Iterator<Item = &'a String>) -> String {
    let names: Vec<_> = names.map(String::as_str).collect();
    if names.is_empty() {
        "none".to_owned()
    } else {
        names.join(", ")
    }
}

fn default_path() -> anyhow::Result<PathBuf> {
    let config = env::var_os("XDG_CONFIG_HOME")
        .map(PathBuf::from)
        .or_else(|| env::var_os("HOME").map(|home| PathBuf::from(home).join(".config")))
        .context("cannot find the configuration, because HOME is not set: use --config")?;
    Ok(config.join("landbridge/clusterctl.yaml"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = r#"{"apiVersion": "v1", "kind": "Config", "current-context": "paris",
        "clusters": [], "users": [],
        "contexts": [{"name": "paris", "context": {"cluster": "c", "user": "u"}},
                     {"name": "rome", "context": {"cluster": "c", "user": "u"}}]}"#;

    fn contexts(config: &str) -> (tempfile::TempDir, Contexts) {
        let folder = tempfile::tempdir().unwrap();
        let [file, kubeconfig] =
            ["clusterctl.yaml", "kubeconfig"].map(|name| folder.path().join(name));
        fs::write(&file, config).unwrap();
        fs::write(&kubeconfig, KUBECONFIG).unwrap();
        (
            folder,
            Contexts {
                config: Some(file),
                kubeconfig: Some(kubeconfig),
                ..Contexts::default()
            },
        )
    }

    #[test]
    fn clusters_are_found_in_both_files() {
        let config = "clusters: [{name: a, admin: 'unix:///a.sock'}, {name: b, context: rome}]";
        let (_folder, contexts) = contexts(config);
        for (name, access) in [
            ("a", "unix:///a.sock"),
            ("b", "the Kubernetes API of context rome"),
            ("paris", "the Kubernetes API of context paris"),
            ("unix:///x.sock", "unix:///x.sock"),
        ] {
            let found = contexts.find(name).unwrap();
            assert_eq!(
                (found.name.as_str(), found.access.to_string()),
                (name, access.to_owned())
            );
        }
        let all = contexts.find_all(&[]).unwrap();
        assert_eq!(
            all.iter()
                .map(|found| found.name.as_str())
                .collect::<Vec<_>>(),
            ["a", "b"]
        );
    }

    #[test]
    fn an_unknown_cluster_is_refused_with_the_known_ones() {
        let (_folder, contexts) =
            contexts("clusters: [{name: a, admin: x}, {name: b}, {name: c, context: d}]");
        let error = |name: &str| contexts.find(name).unwrap_err().to_string();
        assert!(
            error("berlin")
                .contains("has a, b, c, and the kubeconfig has the contexts paris, rome")
        );
        // A wrong entry does not keep commands from the other clusters.
        let all = contexts.find_all(&[]).unwrap();
        let error = |name: &str| {
            all.iter()
                .find(|found| found.name == name)
                .unwrap()
                .access
                .to_string()
        };
        assert!(error("a").contains("unix:///path"));
        assert!(error("b").contains("needs either `admin` or `context`"));
        assert!(error("c").contains("but the kubeconfig has: paris, rome"));
    }
}
