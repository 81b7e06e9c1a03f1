//! The plain manifests, for users who want neither `clusterctl install` nor Helm.
//!
//! Three values differ for every cluster, so the file is a template for `envsubst`.

use std::{path::Path, process::Command};

use anyhow::ensure;

use crate::{process, registry::Registry};

const HEADER: &str = "\
# Landbridge with its default values, for a cluster with at least three nodes. Fill in three values:
#
#   CLUSTER_NAME=paris POD_CIDR=10.1.0.0/16 KUBERNETES_API_HOST=192.0.2.7 \\
#     envsubst < THIS_FILE | kubectl apply --server-side --filename -
#
# The Kubernetes API must listen on port 6443. For other values, use `clusterctl install --print`.
# The CRDs for Cilium's policies and for the MCS API are in the folder shared-crds of the Helm chart.
";

/// Returns the manifests that `clusterctl` renders, with a variable for each required value.
pub(super) fn template(clusterctl: &Path, registry: &Registry) -> anyhow::Result<String> {
    // The chart validates its values, so render samples and replace them afterwards. Two sets of
    // samples give the same template only if no value was missed or replaced by mistake.
    let template = render_with_variables(clusterctl, registry, 213)?;
    ensure!(
        template == render_with_variables(clusterctl, registry, 147)?,
        "the chart uses a required value in a new form: update {}",
        file!()
    );
    Ok(format!("{HEADER}{template}"))
}

fn render_with_variables(
    clusterctl: &Path,
    registry: &Registry,
    sample: u8,
) -> anyhow::Result<String> {
    let cluster_name = format!("sample-cluster-{sample}");
    let api_host = format!("sample-api-{sample}.example");
    let pod_cidr = format!("10.{sample}.0.0/16");

    let mut print = Command::new(clusterctl);
    print.args(["install", "--print"]);
    for value in [
        format!("cluster.name={cluster_name}"),
        format!("k8sServiceHost={api_host}"),
        format!("ipam.operator.clusterPoolIPv4PodCIDRList={{{pod_cidr}}}"),
        format!("image.repository={}", registry.image_repository()),
    ] {
        print.args(["--set", &value]);
    }

    Ok(process::run_quietly(&mut print)?
        // Without quotes, YAML would read a cluster name such as `1` or `on` as another type.
        .replace(&format!(": {cluster_name}\n"), ": \"${CLUSTER_NAME}\"\n")
        .replace(&cluster_name, "${CLUSTER_NAME}")
        .replace(&api_host, "${KUBERNETES_API_HOST}")
        .replace(&pod_cidr, "${POD_CIDR}"))
}
