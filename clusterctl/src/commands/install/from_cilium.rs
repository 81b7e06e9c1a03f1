//! `clusterctl from-cilium`: reports which features would work, differ or be missing if a cluster
//! replaced Cilium with Landbridge. The command is read-only.

mod assessment;

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::apps::v1::DaemonSet;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, Error, ResourceExt as _};
use landbridge_objects::{Kind, PolicyKind, bgp};
use landbridge_output::{Format, Mark, escaped, print_line};
use serde_json::{Value, json};

pub(crate) use self::assessment::setting;
use self::assessment::{Assessment, CiliumCluster, Finding, Outcome, UNREAD_KINDS};
use super::values::Values;
use crate::client::kubernetes::{api_error, connect, namespace_of};
use crate::{PROBLEMS, runtime};

const PAGE_LEN: u32 = 500;

/// Report what would work, differ or be missing after migrating from Cilium
///
/// Reads Cilium's configuration, policies, annotations and other objects without changing them, and
/// prints the equivalent Landbridge chart values if nothing is missing.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  clusterctl from-cilium --context lyon --write-values lyon.yaml

Exit codes:
  0  nothing is missing
  3  the cluster uses something that Landbridge lacks")]
pub(crate) struct FromCilium {
    /// Kubeconfig context to use [default: the current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Path to the kubeconfig file [default: KUBECONFIG or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Write the values to this file, for `clusterctl install --values`, unless something is missing
    #[arg(long, value_name = "FILE")]
    write_values: Option<PathBuf>,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

impl FromCilium {
    /// Compares the cluster's Cilium setup with Landbridge, and prints the findings and the
    /// equivalent chart values. Exits with a nonzero code if the cluster uses a feature that
    /// Landbridge lacks.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let cluster = runtime()?.block_on(async {
            let connection = connect(self.kubeconfig.as_deref(), self.context.as_deref()).await?;
            read(&connection.client)
                .await
                .with_context(|| format!("cannot read Cilium in cluster {}", connection.context))
        })?;
        let Assessment { findings, values } = cluster.assess();

        let yaml = match &values {
            Some(values) => Some(self.save_values(values)?),
            None => None,
        };
        let exit_code = ExitCode::from(if values.is_some() { 0 } else { PROBLEMS });

        let document = json!({"apiVersion": "landbridge.io/v1alpha1", "kind": "CiliumAssessment", "findings": findings, "values": values});
        if let Some(text) = self.output.document(&document)? {
            return print_line(text).map(|()| exit_code);
        }

        print_findings(&findings)?;
        match yaml {
            Some(yaml) => self.print_values(&yaml)?,
            None => print_missing(&findings)?,
        }
        Ok(exit_code)
    }

    /// Writes the chart values to the requested file, if there is one. Returns them as YAML.
    fn save_values(&self, values: &Value) -> anyhow::Result<String> {
        // Check that `clusterctl install` can parse the values.
        Values::new(std::slice::from_ref(values))
            .context("Cilium's settings have no counterpart")?;

        let yaml = serde_saphyr::to_string(values)?;
        if let Some(path) = &self.write_values {
            fs::write(path, &yaml)
                .with_context(|| format!("--write-values: cannot write {}", path.display()))?;
        }
        Ok(yaml)
    }

    fn print_values(&self, yaml: &str) -> anyhow::Result<()> {
        match &self.write_values {
            Some(path) => print_line(format_args!(
                "\nThe values for the chart are in {}",
                path.display()
            ))?,
            None => print_line(format_args!(
                "\nValues for the chart\n  {}",
                yaml.lines().map(escaped).collect::<Vec<_>>().join("\n  ")
            ))?,
        }
        print_line(format_args!(
            "\n{} nothing is missing; docs/from-cilium.md has the next steps",
            Mark::Good
        ))
    }
}

fn print_missing(findings: &[Finding]) -> anyhow::Result<()> {
    let missing = findings
        .iter()
        .filter(|finding| finding.outcome == Outcome::Missing);
    print_line(format_args!(
        "\n{} missing: {}, so there are no values for the chart. The cluster can keep Cilium, and still join a mesh: \
         docs/cilium.md",
        Mark::Bad,
        missing.count()
    ))
}

/// Prints the Cilium features in use, grouped under the headings "Works", "Differs" and "Missing".
fn print_findings(findings: &[Finding]) -> anyhow::Result<()> {
    for (outcome, heading, mark) in [
        (Outcome::Works, "Works", Mark::Good),
        (Outcome::Differs, "Differs", Mark::Warning),
        (Outcome::Missing, "Missing", Mark::Bad),
    ] {
        let section = findings.iter().filter(|finding| finding.outcome == outcome);
        for (index, finding) in section.enumerate() {
            if index == 0 {
                print_line(heading)?;
            }
            print_line(format_args!("  {mark} {}", escaped(&finding.text)))?;
        }
    }
    Ok(())
}

/// Reads Cilium's configuration, and all objects that may depend on Cilium.
async fn read(client: &Client) -> anyhow::Result<CiliumCluster> {
    let namespace = namespace_of(client, "cilium")
        .await?
        .context("it has no Cilium")?;
    let config = Api::<ConfigMap>::namespaced(client.clone(), &namespace)
        .get("cilium-config")
        .await
        .map_err(api_error)?;
    let store = Api::<Service>::namespaced(client.clone(), &namespace)
        .get_opt("clustermesh-apiserver")
        .await
        .map_err(api_error)?;
    let agents = Api::<DaemonSet>::namespaced(client.clone(), &namespace)
        .get_opt("cilium")
        .await
        .map_err(api_error)?;

    // The agent's flags, which come from the chart value `extraArgs`, override its ConfigMap.
    let mut settings = config.data.unwrap_or_default();
    let agent_arguments = agents.and_then(agent_arguments).unwrap_or_default();
    settings.extend(settings_of_flags(&agent_arguments));

    let mut cluster = CiliumCluster {
        config: settings,
        store_service: store.and_then(|service| service.spec?.type_),
        ..CiliumCluster::default()
    };
    for kind in PolicyKind::ALL.map(PolicyKind::kind) {
        let mut policies = list(client, kind.api_version(), kind.name(), Content::Full).await?;
        if policies.is_empty()
            && let Some(fallback) = kind.fallback_resource()
        {
            policies = list(client, &fallback.api_version, kind.name(), Content::Full).await?;
        }
        cluster.policies.extend(policies);
    }
    let bgp_kinds = bgp::KINDS.into_iter().map(|(kind, _)| kind);
    for kind in bgp_kinds.chain([Kind::IpPool, Kind::L2Policy]) {
        let objects = list(client, kind.api_version(), kind.name(), Content::Full).await?;
        if objects.is_empty() {
            let outdated =
                list(client, "cilium.io/v2alpha1", kind.name(), Content::Metadata).await?;
            cluster.outdated_objects.extend(outdated);
        }
        cluster.address_objects.extend(objects);
    }
    for resource in UNREAD_KINDS {
        let objects = list(
            client,
            resource.api_version,
            resource.kind,
            Content::Metadata,
        )
        .await?;
        cluster.others.extend(objects);
    }

    for kind in ["Namespace", "Node", "Pod", "Service"] {
        // Keep only the metadata, because these objects are checked for annotations. Services also
        // need their spec, which is checked for `externalIPs`.
        let content = if kind == "Service" {
            Content::Full
        } else {
            Content::Metadata
        };
        let objects = list(client, "v1", kind, content).await?.into_iter();
        // Skip Cilium's own pods and services, because they are removed together with Cilium.
        cluster.annotated.extend(objects.filter(|object| {
            object
                .labels()
                .get("app.kubernetes.io/part-of")
                .is_none_or(|app| app != "cilium")
        }));
    }
    Ok(cluster)
}

fn agent_arguments(agents: DaemonSet) -> Option<Vec<String>> {
    let mut containers = agents.spec?.template.spec?.containers.into_iter();
    containers
        .find(|container| container.name == "cilium-agent")?
        .args
}

/// Returns the settings in arguments of the forms `--name=value`, `--name value` and `--switch`.
fn settings_of_flags(arguments: &[String]) -> BTreeMap<String, String> {
    let mut settings = BTreeMap::new();
    let mut arguments = arguments.iter().peekable();

    while let Some(argument) = arguments.next() {
        let Some(flag) = argument.strip_prefix("--") else {
            continue;
        };
        let (name, value) = flag.split_once('=').unwrap_or_else(|| {
            let value = arguments.next_if(|next| !next.starts_with('-'));
            (flag, value.map_or("true", String::as_str))
        });
        settings.insert(name.to_owned(), value.to_owned());
    }
    settings
}

/// How much of each listed Kubernetes object is kept in memory.
#[derive(Clone, Copy)]
enum Content {
    Full,
    Metadata,
}

/// Lists all Kubernetes objects of a kind, page by page. Returns an empty list if the cluster does
/// not serve the kind.
async fn list(
    client: &Client,
    api_version: &str,
    kind: &str,
    content: Content,
) -> anyhow::Result<Vec<DynamicObject>> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    let api = Api::<DynamicObject>::all_with(client.clone(), &resource);
    let mut params = ListParams::default().limit(PAGE_LEN);

    let mut objects = Vec::new();
    loop {
        let page = match api.list(&params).await {
            Err(Error::Api(status)) if status.code == 404 => return Ok(objects),
            page => page
                .map_err(api_error)
                .with_context(|| format!("cannot list {}", resource.plural))?,
        };

        objects.extend(page.items.into_iter().map(|mut object| {
            object.managed_fields_mut().clear();
            let data = match content {
                Content::Full => object.data,
                Content::Metadata => json!({}),
            };
            // Rebuild the object to set its API version and kind, which list items may lack.
            DynamicObject {
                metadata: object.metadata,
                data,
                ..DynamicObject::new("", &resource)
            }
        }));

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(objects);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn all_forms_of_flags_become_settings() {
        let arguments = "--enable-vtep --devices eth0 --labels=a=b -D --encrypt-node";
        let arguments: Vec<_> = arguments.split(' ').map(str::to_owned).collect();

        assert_eq!(
            json!(settings_of_flags(&arguments)),
            json!({"enable-vtep": "true", "devices": "eth0", "labels": "a=b", "encrypt-node": "true"})
        );
    }
}
