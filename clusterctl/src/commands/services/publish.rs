//! `clusterctl services publish` and `unpublish`: make a service global or local.
//!
//! On Kubernetes, the commands annotate the Service with the user's credentials. Otherwise they
//! edit its manifest: the apiserver computes the change, and this program writes the file.

use std::fs;
use std::io::Write as _;
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _, fchown};
use std::path::Path;
use std::process::ExitCode;

use anyhow::{Context as _, bail};
use clap::Args;
use k8s_openapi::api::core::v1::Service;
use kube::Api;
use kube::api::{Patch, PatchParams};
use landbridge_api::manifests::manifests_client::ManifestsClient;
use landbridge_api::manifests::{AnnotateRequest, AnnotateResponse};
use landbridge_output::{Mark, Tone, eprintln, escaped, print_line};
use serde_json::json;
use tonic::Code;

use crate::client::admin::Cluster;
use crate::client::contexts::{Access, ClusterContext, Contexts};
use crate::client::kubernetes::{api_error, client};
use crate::terminal::completion::{all_services, clusters, services};
use crate::{PARTIAL, runtime};

/// The annotation that makes a Service global (Cilium, "Load-balancing & Service Discovery").
const ANNOTATION: &str = "service.cilium.io/global";

/// Make a service global, so that all connected clusters use its backends
///
/// Sets the service.cilium.io/global annotation on the Service in every cluster where it exists.
/// Clusters without the Service have no service IP for it.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Publish {
    /// Service to publish
    #[arg(value_name = "NAMESPACE/NAME", add = all_services())]
    service: String,
    #[command(flatten)]
    change: Change,
}

/// Stop sharing a service between clusters
///
/// Clients then use the backends of their own cluster only.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl services unpublish shop/web")]
pub(super) struct Unpublish {
    /// Service to unpublish
    #[arg(value_name = "NAMESPACE/NAME", add = services())]
    service: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
struct Change {
    /// Only apply to these clusters [default: all known clusters]
    #[arg(long, value_name = "CLUSTERS", value_delimiter = ',', add = clusters())]
    clusters: Vec<String>,
    /// Only print what would change
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    contexts: Contexts,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl services publish shop/web
  clusterctl services publish shop/web --clusters a,b --dry-run

Exit codes:
  0  success
  1  failure
  5  some clusters did not respond";

impl Publish {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        self.change.run(&self.service, true)
    }
}

impl Unpublish {
    pub(super) fn run(&self) -> anyhow::Result<ExitCode> {
        self.change.run(&self.service, false)
    }
}

/// A service and the desired value of its global annotation.
#[derive(Clone, Copy)]
struct Annotated<'a> {
    namespace: &'a str,
    name: &'a str,
    global: bool,
}

/// The result of annotating the service in one cluster.
enum Outcome {
    /// The service was annotated. Holds the manifest location or the equivalent `kubectl` command.
    Done(String),
    /// The cluster does not have the service.
    Missing,
}

impl Change {
    /// Sets the service's global annotation to `global` in each selected cluster, and prints the
    /// results. A failure in one cluster does not stop the change in the others.
    fn run(&self, service: &str, global: bool) -> anyhow::Result<ExitCode> {
        let (namespace, name) = service
            .split_once('/')
            .filter(|(namespace, name)| !namespace.is_empty() && !name.is_empty())
            .with_context(|| {
                format!("{service:?} is not the name of a service; use NAMESPACE/NAME")
            })?;
        let annotated = Annotated {
            namespace,
            name,
            global,
        };

        let mut clusters_without_service = Vec::new();
        let mut failed_count = 0;
        let contexts = self.contexts.find_all(&self.clusters)?;
        let cluster_count = contexts.len();
        runtime()?.block_on(async {
            for context in contexts {
                let cluster = escaped(&context.name);
                match self.annotate(context, annotated).await {
                    Ok(Outcome::Done(place)) => {
                        let state = self.describe_new_state(global);
                        print_line(format_args!(
                            "{} {service} {state} in cluster {cluster}: {place}",
                            Mark::Good
                        ))?;
                    }
                    Ok(Outcome::Missing) => clusters_without_service.push(cluster),
                    Err(error) => {
                        failed_count += 1;
                        eprintln!("{} cluster {cluster} is unchanged: {error:#}", Mark::Bad);
                    }
                }
            }
            anyhow::Ok(())
        })?;

        if clusters_without_service.len() == cluster_count {
            bail!(
                "no service {service} in {}; create it first",
                clusters_without_service.join(", ")
            );
        }
        if !clusters_without_service.is_empty() && global {
            let clusters = clusters_without_service.join(", ");
            eprintln!(
                "{} clients in {clusters} cannot use it, because they have no Service {service}",
                Mark::Warning
            );
        }
        if failed_count == cluster_count {
            return Ok(ExitCode::FAILURE);
        }

        let changed_count = cluster_count - failed_count - clusters_without_service.len();
        if !self.dry_run && changed_count > 0 {
            self.print_undo_command(service, global)?;
        }
        Ok(if failed_count > 0 {
            ExitCode::from(PARTIAL)
        } else {
            ExitCode::SUCCESS
        })
    }

    const fn describe_new_state(&self, global: bool) -> &'static str {
        if self.dry_run {
            "would be changed"
        } else if global {
            "is global"
        } else {
            "is no longer global"
        }
    }

    fn print_undo_command(&self, service: &str, global: bool) -> anyhow::Result<()> {
        let mut undo = format!(
            "clusterctl services {} {service}",
            if global { "unpublish" } else { "publish" }
        );
        if !self.clusters.is_empty() {
            undo = format!("{undo} --clusters {}", escaped(&self.clusters.join(",")));
        }
        print_line(format_args!("  Undo: {}", Tone::Command.paint(undo)))
    }

    async fn annotate(
        &self,
        context: ClusterContext,
        annotated: Annotated<'_>,
    ) -> anyhow::Result<Outcome> {
        match &context.access {
            Access::Kubernetes {
                kubeconfig,
                context,
            } => {
                let client = client(kubeconfig.as_ref().clone(), context).await?;
                annotate_object(client, context, annotated, self.dry_run).await
            }
            Access::Socket(_) | Access::Invalid(_) => {
                let cluster = Cluster::open(context).await?;
                annotate_manifest(&cluster, annotated, self.dry_run).await
            }
        }
    }
}

/// Asks the apiserver for the edited manifest, verifies the edit, and writes the file.
async fn annotate_manifest(
    cluster: &Cluster,
    annotated: Annotated<'_>,
    dry_run: bool,
) -> anyhow::Result<Outcome> {
    let Annotated {
        namespace,
        name,
        global,
    } = annotated;
    let request = AnnotateRequest {
        kind: "Service".to_owned(),
        namespace: namespace.to_owned(),
        name: name.to_owned(),
        annotation: ANNOTATION.to_owned(),
        value: global.to_string(),
    };
    let mut manifests =
        ManifestsClient::new(cluster.channel.clone()).max_decoding_message_size(usize::MAX);
    let response = match manifests.annotate(request).await {
        Err(status) if status.code() == Code::NotFound => return Ok(Outcome::Missing),
        response => response
            .map_err(|status| cluster.error(&status))?
            .into_inner(),
    };

    if !dry_run && response.before != response.after {
        check(&response, global)?;
        write(&response)?;
    }
    let AnnotateResponse { file, line, .. } = response;
    Ok(Outcome::Done(escaped(&format!(
        "{ANNOTATION}: \"{global}\" in {file}:{line}"
    ))))
}

/// Annotates the Service through the Kubernetes API, with the user's credentials.
async fn annotate_object(
    client: kube::Client,
    context: &str,
    Annotated {
        namespace,
        name,
        global,
    }: Annotated<'_>,
    dry_run: bool,
) -> anyhow::Result<Outcome> {
    let services = Api::<Service>::namespaced(client, namespace);
    let patch = json!({ "metadata": { "annotations": { ANNOTATION: global.to_string() } } });
    let params = PatchParams {
        dry_run,
        field_manager: Some("clusterctl".to_owned()),
        ..PatchParams::default()
    };
    match services
        .patch_metadata(name, &params, &Patch::Merge(patch))
        .await
    {
        Err(kube::Error::Api(status)) if status.code == 404 => Ok(Outcome::Missing),
        Err(error) => Err(api_error(error)),
        Ok(_) => Ok(Outcome::Done(escaped(&format!(
            "kubectl --context {context} -n {namespace} annotate --overwrite service {name} {ANNOTATION}={global}"
        )))),
    }
}

/// Verifies that the apiserver's edit of a manifest changes only the global annotation. The
/// apiserver may run on another machine, and must not be able to write arbitrary local files.
fn check(response: &AnnotateResponse, global: bool) -> anyhow::Result<()> {
    let old_lines: Vec<_> = response.before.split_inclusive('\n').collect();
    let new_lines: Vec<_> = response.after.split_inclusive('\n').collect();

    // Strip the unchanged lines at both ends to find what the edit removes and adds.
    let common_prefix_len = old_lines
        .iter()
        .zip(&new_lines)
        .take_while(|(old, new)| old == new)
        .count();
    let old_lines = &old_lines[common_prefix_len..];
    let new_lines = &new_lines[common_prefix_len..];
    let common_suffix_len = old_lines
        .iter()
        .rev()
        .zip(new_lines.iter().rev())
        .take_while(|(old, new)| old == new)
        .count();
    let removed = &old_lines[..old_lines.len() - common_suffix_len];
    let added = &new_lines[..new_lines.len() - common_suffix_len];

    let annotation = format!("{ANNOTATION}:{global}");
    let is_expected = |line: &&str| {
        let content = line.replace(
            |char: char| char.is_whitespace() || matches!(char, '"' | '\''),
            "",
        );
        content == annotation || content == "annotations:"
    };
    let is_manifest = Path::new(&response.file)
        .extension()
        .is_some_and(|extension| extension == "yaml" || extension == "yml");

    let changes_only_annotation =
        added.iter().all(is_expected) && removed.iter().all(|line| line.contains(ANNOTATION));
    if !is_manifest || !changes_only_annotation {
        let file = escaped(&response.file);
        bail!(
            "its apiserver changes more than the annotation in {file}; set {ANNOTATION} there yourself"
        );
    }
    Ok(())
}

/// Replaces a manifest atomically, preserving its owner and permissions.
fn write(response: &AnnotateResponse) -> anyhow::Result<()> {
    let AnnotateResponse {
        file,
        before,
        after,
        ..
    } = response;
    let path = fs::canonicalize(file).with_context(|| {
        format!(
            "cannot find {file} on this machine; set the annotation {ANNOTATION} there yourself"
        )
    })?;
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .context("the manifest path has no valid file name")?;

    // Name the temporary file so that the apiserver does not mistake it for a manifest.
    let temp_path = path.with_file_name(format!(".{name}.new"));
    let replaced = replace(&path, &temp_path, before, after);
    if replaced.is_err() {
        let _ = fs::remove_file(&temp_path);
    }
    replaced.with_context(|| format!("cannot change {file}"))
}

fn replace(path: &Path, temp_path: &Path, old_text: &str, new_text: &str) -> anyhow::Result<()> {
    if fs::read_to_string(path)? != old_text {
        bail!("it has changed at the same time; try again");
    }

    let metadata = fs::metadata(path)?;
    // Remove the temporary file first. An earlier attempt may have left it behind, or the
    // directory's owner may have planted a symbolic link there, which must not be followed.
    let _ = fs::remove_file(temp_path);
    let mut temp_file = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(temp_path)?;

    fchown(&temp_file, Some(metadata.uid()), Some(metadata.gid()))?;
    temp_file.set_permissions(metadata.permissions())?;
    temp_file.write_all(new_text.as_bytes())?;
    temp_file.sync_all()?;
    Ok(fs::rename(temp_path, path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_annotation_may_change() {
        let is_allowed = |file: &str, before: &str, after: &str| {
            let file = file.to_owned();
            let before = before.to_owned();
            let after = after.to_owned();
            check(
                &AnnotateResponse {
                    file,
                    line: 1,
                    before,
                    after,
                },
                true,
            )
            .is_ok()
        };
        let text = "metadata:\n  name: web\n";
        let added =
            "metadata:\n  annotations:\n    service.cilium.io/global: \"true\"\n  name: web\n";
        let unset = added.replace("\"true\"", "no # not yet");
        assert!(is_allowed("/m/web.yaml", text, added) && is_allowed("/m/web.yaml", &unset, added));
        assert!(!is_allowed("/etc/cron.d/web", text, added));
        assert!(!is_allowed(
            "/m/web.yaml",
            text,
            &added.replace("name: web", "name: other")
        ));
        assert!(!is_allowed(
            "/m/web.yaml",
            text,
            &format!("{text}x # service.cilium.io/global: true\n")
        ));
        assert!(!is_allowed("/m/web.yaml", added, "metadata:\n"));
    }
}
