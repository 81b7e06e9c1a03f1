//! Installs the CNI plugin and its configuration on a Kubernetes node.
//!
//! ```text
//! maps are written ─► <bin dir>/landbridge-cni ─► <conf dir>/05-landbridge.conflist ─► the node becomes Ready
//! ```
//!
//! The configuration comes last, so that no pod starts before its policies can be enforced. Each file is replaced
//! atomically. Both files stay when the agent stops. During a migration from another CNI, only
//! nodes that have switched to Landbridge have the configuration.

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::Context;
use landbridge_daemon::files::replace;
use serde_json::{Value, json};
use tokio::task::block_in_place;
use tokio::time::timeout;
use tracing::{info, warn};

use crate::datapath::view::NodeView;
use crate::node::NodeContext;
use crate::store::feeds::PREFIXES;

const PLUGIN: &str = "landbridge-cni";
/// The name of the loopback CNI plugin, which containerd runs for each pod. Some nodes lack the
/// plugin, such as k3s nodes without Flannel.
const LOOPBACK: &str = "loopback";
const LOOPBACK_SUBSTITUTE: &str = r#"#!/bin/sh
# Installed by Landbridge, because containerd needs a plugin with this name. landbridge-cni sets the interface up.
case "$CNI_COMMAND" in
ADD) echo '{"cniVersion": "0.3.1"}' ;;
VERSION) echo '{"cniVersion": "0.3.1", "supportedVersions": ["0.3.1"]}' ;;
esac
"#;
/// The name of Landbridge's CNI configuration file. It has a low number because container runtimes
/// use the first file in alphabetical order.
const CONFIGURATION: &str = "05-landbridge.conflist";
/// Extensions of the files that container runtimes read (libcni, `ConfFiles`).
const EXTENSIONS: [&str; 3] = ["conf", "conflist", "json"];
/// How often the agent checks that its CNI files exist. Another installer may have removed them.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How often the CNI files are checked when Landbridge is chained to another CNI. The interval is
/// short because pods have no policies if they start before the agent has seen the other CNI's
/// configuration.
const CHAINED_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// The directories in which the container runtime looks for CNI plugins and their configuration.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct CniDirs {
    pub(crate) plugins: PathBuf,
    pub(crate) configuration: PathBuf,
}

/// Adds the task that installs the CNI plugin. Without `dirs`, the agent does not install the plugin.
pub(crate) fn start(node: &mut NodeContext<'_>, dirs: Option<CniDirs>, view: NodeView) {
    let Some(dirs) = dirs else {
        return;
    };

    let is_chained = node.pods.cidr().is_none();
    let installation = dirs.keep_installed(node.settings.socket.clone(), is_chained, view);
    node.tasks.add("CNI installation", installation);
}

impl CniDirs {
    /// Installs the CNI plugin and its configuration when the datapath is ready for pods, and
    /// reinstalls them if they are removed.
    ///
    /// # Errors
    /// If a file cannot be written.
    pub(crate) async fn keep_installed(
        self,
        agent_socket: PathBuf,
        is_chained: bool,
        mut view: NodeView,
    ) -> anyhow::Result<()> {
        wait_for_datapath(&mut view).await;

        // The plugin has to match the agent's version, so an existing plugin is replaced.
        block_in_place(|| self.install_plugin())?;

        let mut previous_active_file = None;
        loop {
            if !self.plugins.join(PLUGIN).exists() {
                block_in_place(|| self.install_plugin())?;
            }
            block_in_place(|| self.install_loopback())?;

            // During a migration, another CNI may still be responsible for new pods on this node.
            // While that is unknown (`None`), the CNI configuration is left as it is.
            let takes_pods = view.status().takes_pods;
            if takes_pods == Some(false) {
                remove(&self.configuration.join(CONFIGURATION))?;
            } else if takes_pods == Some(true)
                && block_in_place(|| self.install_configuration(&agent_socket, is_chained))?
            {
                info!(directory = %self.configuration.display(), "installed the CNI plugin");
            }

            // Warn if another CNI configuration takes precedence, but do not repeat the warning at
            // every check.
            let active_file = self.first_configuration()?;
            let is_overridden = active_file
                .as_deref()
                .is_some_and(|name| name < CONFIGURATION);
            if takes_pods == Some(true) && is_overridden && active_file != previous_active_file {
                warn!(
                    file = active_file, directory = %self.configuration.display(),
                    "the container runtime uses another CNI configuration, because its name sorts first: remove it"
                );
            }
            previous_active_file = active_file;

            // Sleep until the next periodic check, or until the node switches to or from
            // Landbridge.
            let migration_change = async {
                while view.status().takes_pods == takes_pods {
                    view.status_changed().await;
                }
            };
            let check_interval = if is_chained {
                CHAINED_CHECK_INTERVAL
            } else {
                CHECK_INTERVAL
            };
            let _ = timeout(check_interval, migration_change).await;
        }
    }

    /// Removes all installed files.
    ///
    /// # Errors
    /// If a file cannot be removed.
    pub(crate) fn remove(&self) -> anyhow::Result<()> {
        let loopback = Some(self.plugins.join(LOOPBACK)).filter(|path| {
            fs::read(path).is_ok_and(|found| found == LOOPBACK_SUBSTITUTE.as_bytes())
        });
        // Remove the configuration first, so that the container runtime stops calling the plugin.
        let paths = [
            self.configuration.join(CONFIGURATION),
            self.plugins.join(PLUGIN),
        ];
        paths
            .iter()
            .chain(&loopback)
            .try_for_each(|path| remove(path))
    }

    /// Installs the CNI plugin by copying it from the directory of the agent's executable.
    fn install_plugin(&self) -> anyhow::Result<()> {
        let source = std::env::current_exe()
            .context("cannot find the agent's program")?
            .with_file_name(PLUGIN);
        let plugin =
            fs::read(&source).with_context(|| format!("cannot read {}", source.display()))?;
        install(&self.plugins, PLUGIN, &plugin, 0o755)
    }

    /// Installs a substitute for the `loopback` CNI plugin if the node does not have that plugin.
    fn install_loopback(&self) -> anyhow::Result<()> {
        // Do not follow symlinks: the target may exist on the node, but not in the agent's
        // container.
        if self.plugins.join(LOOPBACK).symlink_metadata().is_ok() {
            return Ok(());
        }
        install(
            &self.plugins,
            LOOPBACK,
            LOOPBACK_SUBSTITUTE.as_bytes(),
            0o755,
        )
    }

    /// Writes the CNI configuration if it is missing or outdated. Returns whether it was written.
    fn install_configuration(&self, agent_socket: &Path, is_chained: bool) -> anyhow::Result<bool> {
        let plugin = json!({ "type": PLUGIN, "agentSocket": agent_socket });
        let configuration = if is_chained {
            let Some(chain) = self.chain(plugin)? else {
                return Ok(false);
            };
            chain
        } else {
            json!({
                // `cniVersion` is the fallback for runtimes that do not support `cniVersions`
                // (CNI 1.1.0, "Version considerations").
                "cniVersion": "1.0.0",
                "cniVersions": ["1.0.0", "1.1.0"],
                "name": "landbridge",
                "plugins": [plugin],
            })
        };

        let configuration = format!("{configuration:#}\n");
        let is_installed = fs::read(self.configuration.join(CONFIGURATION))
            .is_ok_and(|now| now == configuration.as_bytes());
        if !is_installed {
            install(
                &self.configuration,
                CONFIGURATION,
                configuration.as_bytes(),
                0o644,
            )?;
        }
        Ok(!is_installed)
    }

    /// Returns the name of another CNI's configuration file that the container runtime would prefer
    /// to Landbridge's. Returns `None` if Landbridge's file is already installed.
    ///
    /// A Multus file does not count, because Multus delegates to the plugin in the next
    /// configuration file.
    pub(crate) fn obstacle(&self) -> Option<String> {
        let first = self.first_configuration().ok()??;
        let is_installed = self.configuration.join(CONFIGURATION).exists();
        (!is_installed && first.as_str() < CONFIGURATION && !first.contains("multus"))
            .then_some(first)
    }

    /// Returns the name of the CNI configuration file that sorts first, which the container runtime
    /// uses.
    fn first_configuration(&self) -> anyhow::Result<Option<String>> {
        Ok(self.configurations()?.pop_first())
    }

    /// Returns the other CNI's configuration with our plugin appended, or `None` if the other CNI
    /// has no valid configuration yet.
    fn chain(&self, mut plugin: Value) -> anyhow::Result<Option<Value>> {
        let other = self
            .configurations()?
            .into_iter()
            .find(|name| name.as_str() > CONFIGURATION);
        let read = |name| {
            serde_json::from_slice::<Value>(&fs::read(self.configuration.join(name)).ok()?).ok()
        };
        let Some(mut list) = other.and_then(read).filter(Value::is_object) else {
            return Ok(None);
        };

        if list["plugins"].is_null() {
            list =
                json!({"cniVersion": list["cniVersion"], "name": list["name"], "plugins": [list]});
        }

        plugin["chained"] = true.into();
        let Some(plugins) = list["plugins"].as_array_mut() else {
            return Ok(None);
        };
        plugins.push(plugin);
        Ok(Some(list))
    }

    fn configurations(&self) -> anyhow::Result<BTreeSet<String>> {
        let context = || format!("cannot list {}", self.configuration.display());
        let mut names = BTreeSet::new();
        for entry in fs::read_dir(&self.configuration).with_context(context)? {
            let name = PathBuf::from(entry.with_context(context)?.file_name());
            if name
                .extension()
                .is_some_and(|extension| EXTENSIONS.iter().any(|known| extension == *known))
            {
                names.insert(name.to_string_lossy().into_owned());
            }
        }
        Ok(names)
    }
}

/// Waits until the agent has read the whole store and has written the BPF maps.
async fn wait_for_datapath(view: &mut NodeView) {
    loop {
        let status = view.status();
        if status.synced_feeds == PREFIXES.len() && status.is_written {
            break;
        }
        view.status_changed().await;
    }
}

/// Removes a file, if it exists.
fn remove(path: &Path) -> anyhow::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", path.display())),
    }
}

/// Writes a file, and its directory if it is missing.
fn install(directory: &Path, name: &str, content: &[u8], mode: u32) -> anyhow::Result<()> {
    let path = directory.join(name);
    let written = fs::create_dir_all(directory).and_then(|()| replace(&path, content, mode));
    written.with_context(|| format!("cannot write {}", path.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_is_written_once_and_removed_completely() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = CniDirs {
            plugins: dir.path().join("bin"),
            configuration: dir.path().join("net.d"),
        };
        let socket = Path::new("/run/landbridge/agent.sock");
        assert!(dirs.install_configuration(socket, false).unwrap());
        assert!(!dirs.install_configuration(socket, false).unwrap());
        assert_eq!(
            dirs.first_configuration().unwrap().as_deref(),
            Some(CONFIGURATION)
        );
        fs::write(dirs.configuration.join("00-other.conf"), "{}").unwrap();
        fs::write(dirs.configuration.join("00-backup.conf.old"), "{}").unwrap();
        assert_eq!(
            dirs.first_configuration().unwrap().as_deref(),
            Some("00-other.conf")
        );
        dirs.remove().unwrap();
        dirs.remove().unwrap();
        assert!(!dirs.configuration.join(CONFIGURATION).exists());
    }

    #[test]
    fn a_configuration_that_sorts_first_prevents_the_first_installation() {
        let obstacle = |names: &[&str]| {
            let dir = tempfile::tempdir().unwrap();
            for name in names {
                fs::write(dir.path().join(name), "{}").unwrap();
            }
            CniDirs {
                plugins: PathBuf::new(),
                configuration: dir.path().to_owned(),
            }
            .obstacle()
        };
        assert_eq!(
            obstacle(&["05-cilium.conflist"]).as_deref(),
            Some("05-cilium.conflist")
        );
        for names in [
            &[][..],
            &["10-aws.conflist"],
            &["00-multus.conf"],
            &["00-other.conf", CONFIGURATION],
        ] {
            assert_eq!(obstacle(names), None, "{names:?}");
        }
    }

    #[test]
    fn a_chained_configuration_follows_that_of_the_other_cni() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = CniDirs {
            plugins: PathBuf::new(),
            configuration: dir.path().to_owned(),
        };
        let after = |other: &str| {
            fs::write(dir.path().join("10-other.conf"), other).unwrap();
            dirs.install_configuration(Path::new("socket"), true)
                .unwrap();
            serde_json::from_slice::<Value>(&fs::read(dir.path().join(CONFIGURATION)).ok()?).ok()
        };
        assert_eq!(after("{\"name\": "), None, "it is being written");
        let ours = json!({"type": PLUGIN, "agentSocket": "socket", "chained": true});
        let ptp = json!({"cniVersion": "0.3.1", "name": "gke", "type": "ptp"});
        assert_eq!(
            after(&ptp.to_string()),
            Some(json!({"cniVersion": "0.3.1", "name": "gke", "plugins": [ptp, ours]}))
        );
        assert_eq!(
            after(r#"{"plugins": [{"type": "aws-cni"}]}"#),
            Some(json!({"plugins": [{"type": "aws-cni"}, ours]}))
        );
    }

    #[test]
    fn a_loopback_plugin_of_the_node_stays() {
        let dir = tempfile::tempdir().unwrap();
        let dirs = CniDirs {
            plugins: dir.path().join("bin"),
            configuration: dir.path().join("net.d"),
        };
        let loopback = dirs.plugins.join(LOOPBACK);
        dirs.install_loopback().unwrap();
        assert!(loopback.exists());
        dirs.remove().unwrap();
        assert!(!loopback.exists());
        fs::write(&loopback, "of the node").unwrap();
        dirs.install_loopback().unwrap();
        dirs.remove().unwrap();
        assert_eq!(fs::read_to_string(&loopback).unwrap(), "of the node");
    }
}
