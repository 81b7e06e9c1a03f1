//! The conformance suite of the MCS API, and headless services while a cluster is drained or dead.

use std::collections::BTreeSet;
use std::fs;

use anyhow::{Context, Result, ensure};
use landbridge_lab::requirement::programs_of;
use landbridge_lab::{
    ContainerImage, Impairment, Kubernetes, install_busybox, install_program, try_wait_until,
    write_images,
};
use serde_json::{Value, json};

use landbridge_soak::two_clusters::{
    TIMEOUT, TwoClusters, address_of, cluster_values, expect_answers, kubectl, open_shop,
};

/// The suite names these. Images with programs of this machine stand in.
const IMAGES: [&str; 2] = ["alpine/socat:1.7.4.4", "nicolaka/netshoot:v0.15"];
const SPECS: usize = 28;
/// Matches the specs that expect a pod's own IP in the DNS answers of another cluster. With
/// overlapping pod CIDRs, those answers have the pod's alias.
const SPECS_WITH_POD_IPS: &str =
    "headless service should return (the ready endpoint addresses|valid SRV records)";
const SPECS_WITH_POD_IPS_COUNT: usize = 2;
const IDENTICAL_VALUES: &str = "--set ipam.operator.clusterPoolIPv4PodCIDRList={10.1.0.0/16} \
                                --set ipam.operator.clusterPoolIPv6PodCIDRList={fd10:1::/32}";
/// As in `docs/multi-cluster-services.md`.
const ZONES: [&str; 2] = [
    "kubernetes cluster.local in-addr.arpa ip6.arpa",
    "kubernetes cluster.local clusterset.local in-addr.arpa ip6.arpa {\n multicluster clusterset.local\n}",
];
const SERVICES: &str = r#"
{apiVersion: v1, kind: Service, metadata: {name: pods, annotations: {service.cilium.io/global: "true",
  service.cilium.io/global-sync-endpoint-slices: "true"}}, spec: {clusterIP: None, selector: {app: web}, ports: [{port: 8080}]}}
---
{apiVersion: multicluster.x-k8s.io/v1alpha1, kind: ServiceExport, metadata: {name: pods}}
---
{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: web}}
"#;

/// Run the conformance suite of the MCS API on two real clusters
///
/// Needs root. It takes about ten minutes on 2 cores.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// Run only the specs with matching names
    #[arg(long, value_name = "REGEX")]
    focus: Option<String>,
    /// Install both clusters with the same command: with the same pod CIDRs, and without a name or an ID
    #[arg(long)]
    identical: bool,
    /// After a failure, keep the clusters until you press Enter
    #[arg(long)]
    hold: bool,
}

pub(crate) fn run(args: &Args) -> Result<()> {
    let suite = programs_of("mcs")
        .context("the suite is not built: use `cargo xtask soak mcs`")?
        .join("mcs");
    let mut spec = TwoClusters::lab_spec("mcs", 1)?;
    if args.identical {
        spec.clusters[1].pod_cidr_number = 1;
    }

    TwoClusters::run_in(spec, args.hold, |clusters| {
        set_up(clusters, args.identical)?;
        let mut command = clusters.command(&suite)?;
        command.args([
            "-contexts=a,b",
            "-ginkgo.no-color",
            "-ginkgo.json-report=report.json",
        ]);

        let mut expected = SPECS;
        if args.identical {
            command.arg(format!("-ginkgo.skip={SPECS_WITH_POD_IPS}"));
            expected -= SPECS_WITH_POD_IPS_COUNT;
        }

        let status = command
            .args(
                args.focus
                    .iter()
                    .map(|regex| format!("-ginkgo.focus={regex}")),
            )
            .status()?;
        let report: Value = serde_json::from_slice(
            &fs::read(clusters.file("report.json")).context("the suite has no report")?,
        )?;
        let specs = report[0]["SpecReports"].as_array().into_iter().flatten();
        let passed = specs
            .filter(|spec| spec["LeafNodeType"] == "It" && spec["State"] == "passed")
            .count();
        ensure!(
            status.success() && (passed == expected || args.focus.is_some()),
            "{passed} of {SPECS} specs have passed"
        );
        if args.identical {
            println!("{passed} of {SPECS} specs have passed");
            return Ok(());
        }

        imports_follow_drains_and_failures(clusters)?;
        println!("{passed} of {SPECS} specs have passed, and imports follow drains and failures");
        Ok(())
    })
}

fn set_up(clusters: &TwoClusters, is_identical: bool) -> Result<()> {
    let (root, archive) = (clusters.file("root"), clusters.file("images.tar"));
    install_busybox(&root)?;
    for name in ["nc", "nslookup", "socat"] {
        install_program(&root, name, &format!("bin/{name}"))?;
    }
    // The shell of busybox would prefer its own programs.
    install_program(&root, "sh", "bin/sh")?;
    write_images(
        &root,
        &IMAGES.map(|name| ContainerImage {
            name: name.to_owned(),
            ..ContainerImage::default()
        }),
        &archive,
    )?;
    for cluster in [&clusters.a, &clusters.b] {
        cluster.import_images(&archive)?;
        let corefile = kubectl(
            cluster,
            "get configmap coredns --namespace=kube-system --output=jsonpath={.data.Corefile}",
        )?;
        let patch = json!({"data": {"Corefile": corefile.replace(ZONES[0], ZONES[1])}}).to_string();
        cluster.kubectl(&[
            "patch",
            "configmap",
            "coredns",
            "--namespace=kube-system",
            "--patch",
            &patch,
        ])?;

        let features = "--set clustermesh.mcsapi.enabled=true \
                        --set clustermesh.enableEndpointSliceSynchronization=true";
        let values = if is_identical {
            IDENTICAL_VALUES.to_owned()
        } else {
            cluster_values(cluster)
        };
        clusters.install(cluster, &format!("{values} {features}"))?;
        kubectl(
            cluster,
            "rollout status deployment/coredns --namespace=kube-system --timeout=5m",
        )?;
    }

    let rename = "upgrade --context b --wait --set cluster.name=";
    if is_identical {
        clusters.clusterctl(&format!("{rename}rome"), 0, "renaming cluster cluster-")?;
    }
    clusters.clusterctl("connect a b --timeout 2m", 0, "connected")?;
    if is_identical {
        clusters.clusterctl(
            &format!("{rename}oslo"),
            1,
            "while it is connected to cluster-",
        )?;
        clusters.clusterctl("connectivity test", 0, "")?;
    }
    Ok(())
}

/// Waits until both names of the headless service have the pods of exactly these clusters, by their IDs.
fn expect_pods(cluster: &Kubernetes, ids: &str) -> Result<()> {
    for zone in ["cluster", "clusterset"] {
        let name = format!("pods.default.svc.{zone}.local");
        try_wait_until(&format!("the pods of {ids} in {name}"), TIMEOUT, || {
            let answer = kubectl(
                cluster,
                &format!("exec daemonset/client -- nslookup -type=a {name}"),
            )
            .map_err(|error| error.to_string())?;
            let found: BTreeSet<_> = answer
                .lines()
                .filter_map(|line| line.strip_prefix("Address: 10.")?.split('.').next())
                .collect();
            if String::from_iter(found) == ids {
                Ok(())
            } else {
                Err(answer)
            }
        })?;
        println!("{name} has the pods of the clusters {ids}");
    }
    Ok(())
}

fn imports_follow_drains_and_failures(clusters: &TwoClusters) -> Result<()> {
    let TwoClusters { a, b, .. } = clusters;
    for cluster in [a, b] {
        // A drill would take the last backends of the suite's services.
        try_wait_until("the suite's namespaces to end", TIMEOUT, || {
            kubectl(cluster, "get namespaces --output=name")
                .is_ok_and(|names| !names.contains("mcs-conformance"))
        })?;
        open_shop(cluster)?;
        cluster.apply(SERVICES)?;
    }
    let web = address_of(a, "serviceimport/web")?;
    expect_answers(a, web, "ab")?;
    expect_pods(a, "12")?;
    println!(
        "{}",
        kubectl(
            a,
            "get serviceexports,serviceimports,services,endpointslices"
        )?
    );
    clusters.clusterctl("services a", 0, "default/web.clusterset")?;
    let client = kubectl(
        a,
        "get pods --selector=app=client --output=jsonpath={.items[0].metadata.name}",
    )?;
    clusters.clusterctl(
        &format!("why a/default/{client} web.default.svc.clusterset.local:80"),
        0,
        "can connect",
    )?;

    clusters.clusterctl("drain b --wait", 0, "all nodes have confirmed")?;
    expect_answers(a, web, "a")?;
    expect_pods(a, "1")?;
    clusters.clusterctl("undrain b", 0, "")?;
    expect_pods(a, "12")?;
    let drill = "drill run --kill b --service default/web.clusterset --http / --rate 50 --max-errors 50% --yes";
    clusters.clusterctl(
        &format!("{drill} --baseline 3s --duration 10s --recovery 5s --reports drills"),
        0,
        "",
    )?;

    let derived = kubectl(
        a,
        "get services --selector=multicluster.kubernetes.io/service-name=web --output=name",
    )?;
    let edit = r#"{"spec":{"selector":{"app":"client"},"ports":[{"port":81}]}}"#;
    kubectl(
        a,
        &format!("patch {} --type=merge --patch={edit}", derived.trim()),
    )?;
    let get = format!(
        "get {} --output=jsonpath={{.spec.selector}}{{.spec.ports[*].port}}",
        derived.trim()
    );
    try_wait_until("the edit to be undone", TIMEOUT, || {
        kubectl(a, &get).is_ok_and(|found| found == "80")
    })?;

    // Neither a deleted import nor a new apiserver changes the address.
    kubectl(a, "delete serviceimport web")?;
    kubectl(
        a,
        "rollout restart deployment/landbridge-apiserver --namespace=landbridge-system",
    )?;
    kubectl(
        a,
        "rollout status deployment/landbridge-apiserver --namespace=landbridge-system --timeout=5m",
    )?;
    ensure!(
        address_of(a, "serviceimport/web")? == web,
        "the import has another address"
    );
    expect_pods(a, "12")?;

    clusters.lab.link("b")?.set_both(Impairment::CUT)?;
    expect_answers(a, web, "a")?;
    expect_pods(a, "1")
}
