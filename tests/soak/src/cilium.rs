//! A mesh of Landbridge (cluster a) and the real Cilium (cluster b), with two nodes each. At the end, b changes to Landbridge.

use std::fs;
use std::net::SocketAddr;
use std::time::SystemTime;

use anyhow::{Context, Result, ensure};
use landbridge_lab::{Impairment, Kubernetes, try_wait_until};

use landbridge_soak::cilium_chart;
use landbridge_soak::two_clusters::{
    TIMEOUT, TwoClusters, address_of, expect_answers, kubectl, start_load,
};

const POLICY: &str = include_str!("../../../deploy/demo/kubernetes/policy.yaml");
const EXPORT: &str =
    "{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: web}}";
/// Answers in a row that show a stable state.
const SETTLED: usize = 100;

/// Connect to a real Cilium cluster, test the mesh, and replace Cilium
///
/// Needs root. It takes about 15 minutes on 2 cores.
#[derive(clap::Args)]
pub(crate) struct Args {
    /// After a failure, keep the clusters until you press Enter
    #[arg(long)]
    hold: bool,
}

type Step = fn(&TwoClusters) -> Result<()>;

const STEPS: [(&str, Step); 8] = [
    (
        "services and policies work in both directions",
        services_and_policies,
    ),
    ("commands say what they cannot know", commands),
    ("the clients of Cilium follow drains", drains),
    ("exports are imported in both directions", exports),
    ("our clients leave a dead cluster", dead_cluster),
    (
        "status notices a store that has moved, and connect mends it",
        moved_store,
    ),
    (
        "our clients stay while its agents restart, and change to endpoint slices",
        upgrade,
    ),
    ("nothing remains after disconnect", disconnect),
];

pub(crate) fn run(args: &Args) -> Result<()> {
    TwoClusters::run("cilium", 2, args.hold, |clusters| {
        set_up(clusters)?;
        let mut failed = Vec::new();
        for (name, step) in STEPS {
            println!("== {name}");
            // The set-up takes too long to stop at the first failure.
            if let Err(error) = step(clusters) {
                eprintln!("failed: {error:#}");
                failed.push(name);
            }
        }
        println!("== Landbridge replaces Cilium");
        replace(clusters)?;
        ensure!(
            failed.is_empty(),
            "these steps have failed: {}",
            failed.join("; ")
        );
        println!("all steps have passed");
        Ok(())
    })
}

fn set_up(clusters: &TwoClusters) -> Result<()> {
    cilium_chart::install_beside_landbridge(clusters, &[])?;
    clusters.clusterctl(
        "connect a b --cilium-pod-cidr 10.99.0.0/16",
        1,
        "outside of the pod CIDRs",
    )?;
    clusters.clusterctl("connect a b", 1, "will not be encrypted")?;
    clusters
        .clusterctl("connect a b --encryption off", 0, "connected a and b")
        .map(drop)
}

fn web(cluster: &Kubernetes) -> Result<SocketAddr> {
    address_of(cluster, "service/web")
}

fn services_and_policies(TwoClusters { a, b, .. }: &TwoClusters) -> Result<()> {
    for (own, other) in [(a, b), (b, a)] {
        expect_answers(own, web(own)?, "ab")?;
        let pod = kubectl(
            own,
            "get pods --selector=app=web --output=jsonpath={.items[1].status.podIP}:8080",
        )?
        .parse()?;
        own.apply(&POLICY.replace("cluster: a", &format!("cluster: {}", other.cluster())))?;
        expect_answers(own, pod, "")?;
        expect_answers(other, pod, own.cluster())?;
        kubectl(own, "delete ciliumnetworkpolicy web")?;
    }
    try_wait_until("Cilium to call all nodes healthy", TIMEOUT, || {
        let status = kubectl(
            b,
            "exec daemonset/cilium --namespace=kube-system -- cilium-dbg status",
        )
        .map_err(|error| error.to_string())?;
        if status.contains("4/4 reachable") && status.contains("1/1 remote clusters ready") {
            Ok(())
        } else {
            Err(status)
        }
    })?;
    Ok(())
}

fn commands(clusters: &TwoClusters) -> Result<()> {
    clusters.clusterctl("status a b", 0, "cluster b runs Cilium")?;
    let client = kubectl(
        &clusters.a,
        "get pods --selector=app=client --output=jsonpath={.items[0].metadata.name}",
    )?;
    clusters.clusterctl(
        &format!("why a/default/{client} a/default/web:80"),
        5,
        "cluster b runs Cilium",
    )?;
    clusters.clusterctl("replace-ca a", 1, "cannot learn a new CA")?;
    let drill = "drill run --kill b --service default/web --http / --rate 50 --max-errors 50% --yes --reports drills";
    clusters
        .clusterctl(
            &format!("{drill} --baseline 3s --duration 10s --recovery 5s"),
            0,
            "it injects no fault",
        )
        .map(drop)
}

fn drains(clusters: &TwoClusters) -> Result<()> {
    let (b, target) = (&clusters.b, web(&clusters.b)?);
    clusters.clusterctl("drain a --wait", 0, "Cilium no longer gets these backends")?;
    expect_answers(b, target, "b")?;
    kubectl(
        b,
        r#"patch service web --patch={"spec":{"selector":{"app":"nothing"}}}"#,
    )?;
    expect_answers(b, target, "a").context("the drained backends are its last resort")?;
    clusters.clusterctl("undrain a", 0, "")?;
    clusters.clusterctl("drain a", 6, "for clients in a, b")?;
    kubectl(
        b,
        r#"patch service web --patch={"spec":{"selector":{"app":"web"}}}"#,
    )?;
    expect_answers(b, target, "ab")?;
    clusters.clusterctl("drain b --from a --wait-idle", 0, "✓")?;
    expect_answers(&clusters.a, web(&clusters.a)?, "a")?;
    clusters.clusterctl("undrain b --from a", 0, "").map(drop)
}

fn exports(TwoClusters { a, b, .. }: &TwoClusters) -> Result<()> {
    let expect = |clusters| {
        [a, b].into_iter().try_for_each(|own| {
            expect_answers(own, address_of(own, "serviceimport/web")?, clusters)
        })
    };
    a.apply(EXPORT)?;
    expect("a")?;
    b.apply(EXPORT)?;
    expect("ab")?;
    for cluster in [a, b] {
        cluster.wait_for("condition=Conflict=False", &["serviceexport/web"])?;
    }
    kubectl(a, "delete serviceexport web")?;
    expect("b")
}

fn dead_cluster(clusters: &TwoClusters) -> Result<()> {
    let (a, link) = (&clusters.a, clusters.lab.link("b")?);
    expect_answers(a, web(a)?, "ab")?;
    let load = start_load(a, web(a)?, "1s")?;
    load.wait_until("the load to start", TIMEOUT, |seen| seen.sent() >= SETTLED)?;
    let cut = SystemTime::now();
    link.set_both(Impairment::CUT)?;
    let time = load.wait_until("cluster a to answer all", TIMEOUT, |seen| {
        seen.time_to_settle(cut, Some("a"), SETTLED)
    });
    link.set_both(Impairment::default())?;
    println!(
        "after {:.2} s, cluster a answers all requests: {}",
        time?.as_secs_f64(),
        load.requests()?.since(cut)
    );
    expect_answers(a, web(a)?, "ab")
}

fn moved_store(clusters: &TwoClusters) -> Result<()> {
    const PODS: &str =
        "pods --namespace=landbridge-system --selector=app.kubernetes.io/name=landbridge-apiserver";
    let TwoClusters { a, b, .. } = clusters;
    let node = kubectl(
        a,
        &format!("get {PODS} --output=jsonpath={{.items[0].spec.nodeName}}"),
    )?;
    kubectl(a, &format!("cordon {node}"))?;
    kubectl(a, &format!("delete {PODS}"))?;
    kubectl(
        a,
        "rollout status deployment/landbridge-apiserver --namespace=landbridge-system",
    )?;
    kubectl(a, &format!("uncordon {node}"))?;
    kubectl(a, "delete pods --selector=app=web")?;
    try_wait_until("the problem", TIMEOUT, || {
        clusters.clusterctl("status a", 3, "it only has the outdated store URLs")
    })?;
    try_wait_until("the agents to find the store", TIMEOUT, || {
        clusters.clusterctl("status a", 3, " 2/2 ")
    })?;
    clusters.clusterctl("connect a b", 0, "connected a and b")?;
    expect_answers(b, web(b)?, "ab")?;

    // An agent reports the ejection of a deleted backend until it next reloads the service.
    clusters.clusterctl("status a --wait", 0, "").map(drop)
}

fn upgrade(clusters: &TwoClusters) -> Result<()> {
    const SLICES: &str = "clustermesh-service-v2=only-endpointslice";
    let TwoClusters { a, b, .. } = clusters;
    clusters.clusterctl(
        "connect a b --cilium-values peers.json",
        0,
        "connected a and b",
    )?;
    let load = start_load(a, web(a)?, "10s")?;
    load.wait_until("the load to start", TIMEOUT, |seen| seen.sent() >= SETTLED)?;
    let (agent, store) = (
        format!("--set=extraConfig.{SLICES},rollOutCiliumPods=true"),
        format!("--set=clustermesh.apiserver.extraArgs[0]=--{SLICES}"),
    );
    cilium_chart::upgrade(
        clusters,
        &[
            "--reuse-values",
            "--values=peers.json",
            "--force-conflicts",
            &agent,
            &store,
        ],
    )?;
    let requests = load.requests()?;
    println!("while Cilium restarted: {requests}");
    let by_time: Vec<_> = requests.iter().collect();
    let (periods, _) = by_time.as_chunks::<SETTLED>();
    let uses_cilium = periods
        .iter()
        .all(|some| some.iter().any(|request| request.cluster() == Some("b")));
    ensure!(
        requests.failed() == 0 && uses_cilium,
        "requests have failed, or have left cluster b"
    );
    clusters.clusterctl("connect a b", 1, "helm manages its connection")?;
    // New pods show that we read what it writes now.
    kubectl(b, "delete pods --selector=app=web")?;
    expect_answers(a, web(a)?, "ab")?;
    // Cilium 1.20.5 only decodes and counts slices. Its clients do not use them yet, and its status always says 0.
    try_wait_until("Cilium to accept our slice", TIMEOUT, || {
        let metrics = kubectl(
            b,
            "exec daemonset/cilium --namespace=kube-system -- cilium-dbg metrics list",
        );
        let is_count = |line: &str| {
            line.starts_with("cilium_clustermesh_remote_cluster_endpoint_slices")
                && line.trim_end().ends_with(" 1.000000")
        };
        metrics.is_ok_and(|metrics| metrics.lines().any(is_count))
    })?;
    Ok(())
}

fn disconnect(clusters: &TwoClusters) -> Result<()> {
    clusters.clusterctl(
        "disconnect a b",
        6,
        "last healthy backends of default/web.clusterset",
    )?;
    clusters.clusterctl("disconnect a b --force", 0, "")?;
    [&clusters.a, &clusters.b]
        .into_iter()
        .try_for_each(|cluster| expect_answers(cluster, web(cluster)?, cluster.cluster()))
}

/// The steps of `docs/from-cilium.md`.
fn replace(clusters: &mut TwoClusters) -> Result<()> {
    const LAYER_7: &str = "{apiVersion: cilium.io/v2, kind: CiliumNetworkPolicy, metadata: {name: http}, spec: {endpointSelector: \
        {matchLabels: {app: api}}, ingress: [{toPorts: [{ports: [{port: '80'}], terminatingTLS: {secret: {name: api}}}]}]}}";
    clusters.b.apply(LAYER_7)?;
    clusters.clusterctl(
        "from-cilium --context b",
        3,
        "CiliumNetworkPolicy default/http",
    )?;
    kubectl(&clusters.b, "delete ciliumnetworkpolicy http")?;
    clusters.clusterctl(
        "from-cilium --context b --write-values b.yaml",
        0,
        "nothing is missing",
    )?;
    cilium_chart::run_helm(clusters, &["uninstall", "cilium", "--wait"])?;
    for node in ["b2", "b3"] {
        // The lab keeps the interfaces, routes and rules of a node that restarts.
        let reboot = "rm -f /opt/cni/net.d/05-cilium.conflist; PATH=$PATH:/usr/sbin; nft flush ruleset
            for link in $(ls /sys/class/net | grep -E '^(cilium|lxc)'); do ip link delete $link 2>/dev/null; done; ip rule del pref 9; true";
        clusters
            .b
            .node_command(node, "sh")?
            .args(["-c", reboot])
            .status()?;
        clusters.b.kill_node(node)?;
        clusters.b.start_node(node)?;
    }
    try_wait_until("the nodes to have no network", TIMEOUT, || {
        kubectl(&clusters.b, "get nodes --no-headers")
            .is_ok_and(|nodes| nodes.matches("NotReady").count() == 2)
    })?;
    clusters.install(&clusters.b, "--values b.yaml")?;
    clusters.clusterctl("connect a b --timeout 2m", 0, "the traffic is encrypted")?;
    let TwoClusters { a, b, .. } = &*clusters;
    [a, b]
        .into_iter()
        .try_for_each(|cluster| expect_answers(cluster, web(cluster)?, "ab"))?;
    expect_answers(b, address_of(b, "serviceimport/web")?, "b")?;
    clusters.clusterctl("status b --wait", 0, "")?;
    kafka_rules_need_our_crd(b)
}

/// Cilium's CRD has no Kafka rules. `status` does not report that, which is only right as long as
/// Kubernetes refuses such a policy, and does not store it without its rules.
fn kafka_rules_need_our_crd(cluster: &Kubernetes) -> Result<()> {
    const CRD: &str = concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../deploy/chart/shared-crds/cilium.io_ciliumnetworkpolicies.yaml"
    );
    const KAFKA_POLICY: &str = "
apiVersion: cilium.io/v2
kind: CiliumNetworkPolicy
metadata: {name: kafka}
spec:
  endpointSelector: {matchLabels: {app: broker}}
  ingress:
    - toPorts:
        - ports: [{port: '9092', protocol: TCP}]
          rules: {kafka: [{role: consume, topic: orders}]}
";

    let policy = tempfile::NamedTempFile::new()?;
    fs::write(&policy, KAFKA_POLICY)?;
    let create = format!(
        "create --validate=false --dry-run=server --output=yaml --filename={}",
        policy.path().display()
    );

    let refusal = kubectl(cluster, &create).map_err(|error| format!("{error:#}"));
    ensure!(
        refusal.as_ref().is_err_and(|error| error.contains("oneOf")),
        "Cilium's CRD has not refused a Kafka rule: {refusal:?}"
    );

    kubectl(
        cluster,
        &format!("apply --server-side --force-conflicts --filename={CRD}"),
    )?;
    try_wait_until("Kubernetes to keep a Kafka rule", TIMEOUT, || {
        kubectl(cluster, &create).is_ok_and(|stored| stored.contains("topic: orders"))
    })?;
    Ok(())
}
