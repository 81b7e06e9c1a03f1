//! `clusterctl services publish` and `unpublish`: make a service global, or end that.
//!
//! On Kubernetes they annotate the Service with the rights of the user. Without Kubernetes, they change its manifest: the apiserver
//! finds the place, and this program writes the file.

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

/// Makes a Service global (Cilium, "Load-balancing & Service Discovery").
const ANNOTATION: &str = "service.cilium.io/global";

/// Make a service global, so that all connected clusters use its backends
///
/// Sets the annotation service.cilium.io/global of the Service, in each cluster that has it. A cluster without the Service has no
/// address for it.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(super) struct Publish {
    /// The service
    #[arg(value_name = "NAMESPACE/NAME", add = all_services())]
    service: String,
    #[command(flatten)]
    change: Change,
}

/// Stop to share a service between clusters
///
/// Clients then use the backends of their own cluster only.
#[derive(Args, Debug)]
#[command(after_help = "Examples:\n  clusterctl services unpublish shop/web")]
pub(super) struct Unpublish {
    /// The service
    #[arg(value_name = "NAMESPACE/NAME", add = services())]
    service: String,
    #[command(flatten)]
    change: Change,
}

#[derive(Args, Debug)]
struct Change {
    /// Only in these clusters [default: all known clusters]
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

/// The annotation of one service.
#[derive(Clone, Copy)]
struct Annotated<'a> {
    namespace: &'a str,
    name: &'a str,
    global: bool,
}

/// What has happened in a cluster.
enum Outcome {
    /// With the place of the annotation.
    Done(String),
    /// The cluster does not have the service.
    Missing,
}

impl Change {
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
        let (mut missing, mut failed) = (Vec::new(), 0);
        let contexts = self.contexts.find_all(&self.clusters)?;
        let count = contexts.len();
        runtime()?.block_on(async {
            for context in contexts {
                let cluster = escaped(&context.name);
                match self.annotate(context, annotated).await {
                    Ok(Outcome::Done(place)) => {
                        let state = if global {
                            "is global"
                        } else {
                            "is not global any more"
                        };
                        let state = if self.dry_run {
                            "would be changed"
                        } else {
                            state
                        };
                        print_line(format_args!(
                            "{} {service} {state} in cluster {cluster}: {place}",
                            Mark::Good
                        ))?;
                    }
                    Ok(Outcome::Missing) => missing.push(cluster),
                    Err(error) => {
                        failed += 1;
                        eprintln!("{} cluster {cluster} is unchanged: {error:#}", Mark::Bad);
                    }
                }
            }
            anyhow::Ok(())
        })?;
        if missing.len() == count {
            bail!(
                "no service {service} in {}; create it first",
                missing.join(", ")
            );
        }
        if !missing.is_empty() && global {
            let clusters = missing.join(", ");
            eprintln!(
                "{} clients in {clusters} cannot use it, because they have no Service {service}",
                Mark::Warning
            );
        }
        if failed == count {
            return Ok(ExitCode::FAILURE);
        }
        if !self.dry_run && failed + missing.len() < count {
            let mut undo = format!(
                "clusterctl services {} {service}",
                if global { "unpublish" } else { "publish" }
            );
            if !self.clusters.is_empty() {
                undo = format!("{undo} --clusters {}", escaped(&self.clusters.join(",")));
            }
            print_line(format_args!("  Undo: {}", Tone::Command.paint(undo)))?;
        }
        Ok(if failed > 0 {
            ExitCode::from(PARTIAL)
        } else {
            ExitCode::SUCCESS
        })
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
                let mut manifests = ManifestsClient::new(cluster.channel.clone())
                    .max_decoding_message_size(usize::MAX);
                let found = match manifests.annotate(request).await {
                    Err(status) if status.code() == Code::NotFound => return Ok(Outcome::Missing),
                    found => found.map_err(|status| cluster.error(&status))?.into_inner(),
                };
                if !self.dry_run && found.before != found.after {
                    check(&found, global)?;
                    write(&found)?;
                }
                let AnnotateResponse { file, line, .. } = found;
                Ok(Outcome::Done(escaped(&format!(
                    "{ANNOTATION}: \"{global}\" in {file}:{line}"
                ))))
            }
        }
    }
}

/// Annotates the object with the rights of the user.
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

/// Checks that only the annotation changes. The apiserver may be on another machine, which must not write files of this one.
fn check(found: &AnnotateResponse, global: bool) -> anyhow::Result<()> {
    let before: Vec<_> = found.before.split_inclusive('\n').collect();
    let after: Vec<_> = found.after.split_inclusive('\n').collect();
    let start = before
        .iter()
        .zip(&after)
        .take_while(|(old, new)| old == new)
        .count();
    let (before, after) = (&before[start..], &after[start..]);
    let end = before
        .iter()
        .rev()
        .zip(after.iter().rev())
        .take_while(|(old, new)| old == new)
        .count();
    let (removed, added) = (&before[..before.len() - end], &after[..after.len() - end]);
    let annotation = format!("{ANNOTATION}:{global}");
    let is_expected = |line: &&str| {
        let content = line.replace(
            |char: char| char.is_whitespace() || matches!(char, '"' | '\''),
            "",
        );
        content == annotation || content == "annotations:"
    };
    let is_manifest = Path::new(&found.file)
        .extension()
        .is_some_and(|extension| extension == "yaml" || extension == "yml");
    if !is_manifest
        || !added.iter().all(is_expected)
        || !removed.iter().all(|line| line.contains(ANNOTATION))
    {
        let file = escaped(&found.file);
        bail!(
            "its apiserver changes more than the annotation in {file}; set {ANNOTATION} there yourself"
        );
    }
    Ok(())
}

/// Replaces a manifest at once, with its owner and permissions.
fn write(
    AnnotateResponse {
        file,
        before,
        after,
        ..
    }: &AnnotateResponse,
) -> anyhow::Result<()> {
    let path = fs::canonicalize(file).with_context(|| {
        format!(
            "cannot find {file} on this machine; set the annotation {ANNOTATION} there yourself"
        )
    })?;
    let name = path
        .file_name()
        .and_then(|name| name.to_str())
        .context("a manifest has a name")?;
    // The apiserver ignores files with such names.
    let new = path.with_file_name(format!(".{name}.new"));
    let replaced = replace(&path, &new, before, after);
    if replaced.is_err() {
        let _ = fs::remove_file(&new);
    }
    replaced.with_context(|| format!("cannot change {file}"))
}

fn replace(path: &Path, new: &Path, before: &str, after: &str) -> anyhow::Result<()> {
    if fs::read_to_string(path)? != before {
        bail!("it has changed at the same time; try again");
    }
    let metadata = fs::metadata(path)?;
    // An earlier attempt may have left the file. Another owner of the directory may have put a link there, which must not be
    // followed.
    let _ = fs::remove_file(new);
    let mut written = fs::OpenOptions::new()
        .write(true)
        .create_new(true)
        .mode(0o600)
        .open(new)?;
    fchown(&written, Some(metadata.uid()), Some(metadata.gid()))?;
    written.set_permissions(metadata.permissions())?;
    written.write_all(after.as_bytes())?;
    written.sync_all()?;
    Ok(fs::rename(new, path)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_annotation_may_change() {
        let is_allowed = |file: &str, before: &str, after: &str| {
            let (file, before, after) = (file.to_owned(), before.to_owned(), after.to_owned());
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
