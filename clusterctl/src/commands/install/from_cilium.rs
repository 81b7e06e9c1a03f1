//! `clusterctl from-cilium`: says what a cluster would gain or lose without Cilium. It changes nothing.

mod assessment;

use std::fs;
use std::path::PathBuf;
use std::process::ExitCode;

use anyhow::Context as _;
use clap::Args;
use k8s_openapi::api::core::v1::{ConfigMap, Service};
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, Error, ResourceExt as _};
use landbridge_output::{Format, Mark, escaped, print_line};
use serde_json::json;

pub(crate) use self::assessment::setting;
use self::assessment::{Assessment, CiliumCluster, Outcome, UNREAD_KINDS};
use super::values::Values;
use crate::client::kubernetes::{api_error, connect, namespace_of};
use crate::{PROBLEMS, runtime};

const PAGE_LEN: u32 = 500;
const POLICY_KINDS: [(&str, &str); 3] = [
    ("networking.k8s.io/v1", "NetworkPolicy"),
    ("cilium.io/v2", "CiliumNetworkPolicy"),
    ("cilium.io/v2", "CiliumClusterwideNetworkPolicy"),
];

/// List what would work, differ or be missing if a cluster changed from Cilium to Landbridge
///
/// Reads the settings, policies, other objects and annotations of Cilium, and changes nothing. Prints the values for the chart of
/// Landbridge that match the settings.
#[derive(Args, Debug)]
#[command(after_help = "\
Examples:
  clusterctl from-cilium --context lyon --write-values lyon.yaml

Exit codes:
  0  nothing is missing
  3  the cluster uses something that Landbridge lacks")]
pub(crate) struct FromCilium {
    /// Context of the kubeconfig [default: its current context]
    #[arg(long, value_name = "NAME")]
    context: Option<String>,
    /// Kubeconfig [default: KUBECONFIG or ~/.kube/config]
    #[arg(long, value_name = "FILE")]
    kubeconfig: Option<PathBuf>,
    /// Write the values to this file, for `clusterctl install --values`
    #[arg(long, value_name = "FILE")]
    write_values: Option<PathBuf>,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
}

impl FromCilium {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let cluster = runtime()?.block_on(async {
            let connection = connect(self.kubeconfig.as_deref(), self.context.as_deref()).await?;
            read(&connection.client)
                .await
                .with_context(|| format!("cannot read Cilium in cluster {}", connection.context))
        })?;
        let Assessment { findings, values } = cluster.assess();
        Values::new(std::slice::from_ref(&values))
            .context("Cilium's settings have no counterpart")?;
        let yaml = serde_saphyr::to_string(&values)?;
        if let Some(path) = &self.write_values {
            fs::write(path, &yaml)
                .with_context(|| format!("--write-values: cannot write {}", path.display()))?;
        }
        let missing = findings
            .iter()
            .filter(|finding| finding.outcome == Outcome::Missing)
            .count();
        let code = ExitCode::from(if missing == 0 { 0 } else { PROBLEMS });
        let document = json!({"apiVersion": "landbridge.io/v1alpha1", "kind": "CiliumAssessment", "findings": findings, "values": values});
        if let Some(text) = self.output.document(&document)? {
            return print_line(text).map(|()| code);
        }
        for (outcome, heading, mark) in [
            (Outcome::Works, "Works", Mark::Good),
            (Outcome::Differs, "Differs", Mark::Warning),
            (Outcome::Missing, "Missing", Mark::Bad),
        ] {
            for (number, finding) in findings
                .iter()
                .filter(|finding| finding.outcome == outcome)
                .enumerate()
            {
                if number == 0 {
                    print_line(heading)?;
                }
                print_line(format_args!("  {mark} {}", escaped(&finding.text)))?;
            }
        }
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
        match missing {
            0 => print_line(format_args!(
                "\n{} nothing is missing; docs/from-cilium.md has the next steps",
                Mark::Good
            ))?,
            _ => print_line(format_args!(
                "\n{} missing: {missing}. The cluster can keep Cilium, and still join a mesh: docs/cilium.md",
                Mark::Bad
            ))?,
        }
        Ok(code)
    }
}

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
    let mut cluster = CiliumCluster {
        config: config.data.unwrap_or_default(),
        store_service: store.and_then(|service| service.spec?.type_),
        ..CiliumCluster::default()
    };
    for kind in POLICY_KINDS {
        cluster.policies.extend(list(client, kind, false).await?);
    }
    for (version, kind, _) in UNREAD_KINDS {
        cluster
            .others
            .extend(list(client, (version, kind), true).await?);
    }
    for kind in ["Namespace", "Node", "Pod", "Service"] {
        let objects = list(client, ("v1", kind), kind != "Service")
            .await?
            .into_iter();
        // Cilium's own pods and services end with it.
        cluster.annotated.extend(objects.filter(|object| {
            object
                .labels()
                .get("app.kubernetes.io/part-of")
                .is_none_or(|app| app != "cilium")
        }));
    }
    Ok(cluster)
}

/// Lists the objects of a kind. A cluster without the kind has none.
async fn list(
    client: &Client,
    (api_version, kind): (&str, &str),
    only_metadata: bool,
) -> anyhow::Result<Vec<DynamicObject>> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let resource = ApiResource::from_gvk(&GroupVersionKind::gvk(group, version, kind));
    let (api, mut params) = (
        Api::<DynamicObject>::all_with(client.clone(), &resource),
        ListParams::default().limit(PAGE_LEN),
    );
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
            let data = if only_metadata {
                json!({})
            } else {
                object.data
            };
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
