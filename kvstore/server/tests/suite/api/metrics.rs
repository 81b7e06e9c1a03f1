//! Metrics have the names that etcd's dashboards and alerts use.

use std::collections::BTreeSet;

use landbridge_kvstore_server::grpc::proto::etcdserverpb as pb;
use landbridge_kvstore_server::{AccessRules, ServiceSettings};
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::wait_until_async;

use crate::api::http::get;
use crate::api::store::{Client, TestStore, start_etcd};

/// Names and types as etcd has them.
const METRICS: &[(&str, &str)] = &[
    ("etcd_server_has_leader", "gauge"),
    ("etcd_server_is_leader", "gauge"),
    ("etcd_server_is_learner", "gauge"),
    ("etcd_server_leader_changes_seen_total", "counter"),
    ("etcd_server_proposals_committed_total", "gauge"),
    ("etcd_server_proposals_applied_total", "gauge"),
    ("etcd_server_proposals_pending", "gauge"),
    ("etcd_server_proposals_failed_total", "counter"),
    ("etcd_server_id", "gauge"),
    ("etcd_server_version", "gauge"),
    ("etcd_cluster_version", "gauge"),
    ("etcd_server_quota_backend_bytes", "gauge"),
    ("etcd_server_health_success", "counter"),
    ("etcd_server_health_failures", "counter"),
    ("etcd_mvcc_db_total_size_in_bytes", "gauge"),
    ("etcd_mvcc_db_total_size_in_use_in_bytes", "gauge"),
    ("etcd_mvcc_put_total", "counter"),
    ("etcd_mvcc_delete_total", "counter"),
    ("etcd_mvcc_range_total", "counter"),
    ("etcd_mvcc_txn_total", "counter"),
    ("etcd_debugging_mvcc_put_total", "counter"),
    ("etcd_debugging_mvcc_delete_total", "counter"),
    ("etcd_debugging_mvcc_range_total", "counter"),
    ("etcd_debugging_mvcc_txn_total", "counter"),
    ("etcd_debugging_mvcc_current_revision", "gauge"),
    ("etcd_debugging_mvcc_compact_revision", "gauge"),
    ("etcd_debugging_mvcc_keys_total", "gauge"),
    ("etcd_debugging_mvcc_watch_stream_total", "gauge"),
    ("etcd_debugging_mvcc_watcher_total", "gauge"),
    ("etcd_debugging_mvcc_slow_watcher_total", "gauge"),
    ("etcd_debugging_mvcc_pending_events_total", "gauge"),
    ("etcd_debugging_mvcc_events_total", "counter"),
    (
        "etcd_debugging_snap_save_total_duration_seconds",
        "histogram",
    ),
    ("etcd_disk_backend_commit_duration_seconds", "histogram"),
    ("etcd_disk_wal_fsync_duration_seconds", "histogram"),
    ("etcd_disk_wal_write_bytes_total", "gauge"),
    ("etcd_network_client_grpc_received_bytes_total", "counter"),
    ("etcd_network_client_grpc_sent_bytes_total", "counter"),
    ("grpc_server_started_total", "counter"),
    ("grpc_server_handled_total", "counter"),
    ("process_cpu_seconds_total", "counter"),
    ("process_open_fds", "gauge"),
    ("process_max_fds", "gauge"),
    ("os_fd_used", "gauge"),
    ("os_fd_limit", "gauge"),
    ("process_resident_memory_bytes", "gauge"),
    ("process_virtual_memory_bytes", "gauge"),
    ("process_start_time_seconds", "gauge"),
];

/// Metrics that only etcd 3.4 has.
const OLD: [&str; 3] = [
    "etcd_debugging_mvcc_put_total",
    "etcd_debugging_mvcc_delete_total",
    "etcd_debugging_mvcc_txn_total",
];

/// Returns the value of a metric as text.
fn written<'t>(text: &'t str, metric: &str) -> &'t str {
    let found = text
        .lines()
        .find_map(|line| line.strip_prefix(metric)?.strip_prefix(' '));
    found.unwrap_or_else(|| panic!("{metric} is missing:\n{text}"))
}

/// Returns the value of a metric.
fn value(text: &str, metric: &str) -> f64 {
    written(text, metric).parse().unwrap()
}

#[tokio::test]
async fn metrics_count_calls() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let endpoint = ours.endpoint("http");
    let client = Client::connect(&endpoint, "a").await;
    client.put("1", "v").await;
    client.range(pb::RangeRequest::default()).await.unwrap_err();
    client.get("1").await.unwrap();
    client.delete("1").await;
    let read = || pb::RequestOp {
        request: Some(pb::request_op::Request::RequestRange(
            client.range_of("1", "2"),
        )),
    };
    let put = pb::PutRequest {
        key: client.key("2"),
        ..Default::default()
    };
    let put = pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put)),
    };
    for success in [vec![read(), read()], vec![read(), put], vec![read()]] {
        client
            .txn(pb::TxnRequest {
                success,
                ..Default::default()
            })
            .await
            .unwrap();
    }
    let text = wait_until_async(
        "the new member has elected itself and published its attributes",
        async || {
            let (status, text) = get(&endpoint, "/metrics").await;
            assert_eq!(status, 200);
            let has_elected = value(&text, "etcd_server_leader_changes_seen_total") > 0.0;
            let has_published = written(&text, "etcd_server_proposals_pending") == "0";
            (has_elected && has_published).then_some(text)
        },
    )
    .await;
    let count = |metric: &str| written(&text, metric);
    let value = |metric: &str| value(&text, metric);
    let call = |code: &str, method: &str| {
        format!(
            "grpc_server_handled_total{{grpc_code=\"{code}\",grpc_method=\"{method}\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}}"
        )
    };
    assert_eq!(
        (
            value(&call("OK", "Put")),
            value(&call("InvalidArgument", "Range"))
        ),
        (1.0, 1.0)
    );
    for (name, times) in [("put", "2"), ("delete", "1"), ("range", "5"), ("txn", "2")] {
        assert_eq!(count(&format!("etcd_mvcc_{name}_total")), times, "{name}");
        assert_eq!(
            count(&format!("etcd_debugging_mvcc_{name}_total")),
            times,
            "{name}"
        );
    }
    for (metric, expected) in [
        ("etcd_server_is_learner", "0"),
        ("etcd_server_leader_changes_seen_total", "1"),
    ] {
        assert_eq!(count(metric), expected, "{metric}");
    }
    // The size of the data, which the quota limits, not of the much larger files: an alert compares the two.
    for size in [
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_mvcc_db_total_size_in_use_in_bytes",
    ] {
        assert!(
            (1.0..10_000.0).contains(&value(size)),
            "{size} {}",
            count(size)
        );
    }
    let syncs = "etcd_disk_wal_fsync_duration_seconds";
    let below = value(&format!("{syncs}_bucket{{le=\"8.192\"}}"));
    let all = value(&format!("{syncs}_bucket{{le=\"+Inf\"}}"));
    assert!(value(&format!("{syncs}_sum")) > 0.0 && 3.0 <= below && below <= all);
    assert_eq!(count(&format!("{syncs}_count")), all.to_string());
    ours.stop().await;
}

#[tokio::test]
async fn every_metric_has_the_name_and_type_of_etcds() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let endpoint = ours.endpoint("http");
    let client = Client::connect(&endpoint, "a").await;
    client.put("1", "v").await;
    let text = get(&endpoint, "/metrics").await.1;
    let types: Vec<(&str, &str)> = text
        .lines()
        .filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '))
        .filter(|(name, _)| !name.starts_with("landbridge_"))
        .collect();
    assert_eq!(types.len(), METRICS.len(), "every metric has one header");
    let types: BTreeSet<_> = types.into_iter().collect();
    assert_eq!(types, METRICS.iter().copied().collect());
    assert!(text.contains("\nlandbridge_kvstore_watch_wakes_total 0\n"));
    for metric in [
        "etcd_server_has_leader",
        "etcd_server_is_leader",
        "etcd_server_proposals_applied_total",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_disk_wal_write_bytes_total",
        "etcd_network_client_grpc_received_bytes_total",
        "etcd_network_client_grpc_sent_bytes_total",
        "etcd_debugging_mvcc_keys_total",
        "process_resident_memory_bytes",
        "process_open_fds",
        "process_start_time_seconds",
    ] {
        assert!(value(&text, metric) > 0.0, "{metric}");
    }
    ours.stop().await;
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = start_etcd(&[]);
    let theirs = METRICS.iter().filter(|(name, _)| !OLD.contains(name));
    let theirs: Vec<String> = theirs
        .map(|(name, kind)| format!("# TYPE {name} {kind}\n"))
        .collect();
    // The members agree on a cluster version only after the start.
    wait_until_async("etcd has all metrics", async || {
        let text = get(&etcd.endpoint, "/metrics").await.1;
        let missing: Vec<_> = theirs.iter().filter(|line| !text.contains(*line)).collect();
        assert!(
            missing.is_empty() || missing == ["# TYPE etcd_cluster_version gauge\n"],
            "{missing:?}"
        );
        missing.is_empty()
    })
    .await;
}

/// etcd's `--metrics=extensive`.
#[tokio::test]
async fn latencies_are_measured_if_configured() {
    let times = |text: &str| -> Vec<String> {
        let lines = text
            .lines()
            .filter(|line| line.contains("grpc_server_handling_seconds"));
        let of_puts = lines.filter(|line| line.starts_with('#') || line.contains("method=\"Put\""));
        of_puts
            .map(|line| {
                line.rsplit_once(' ')
                    .map_or(line, |(name, _)| name)
                    .to_owned()
            })
            .collect()
    };
    let basic = TestStore::start(AccessRules::Open, None).await;
    Client::connect(&basic.endpoint("http"), "a")
        .await
        .put("1", "v")
        .await;
    assert_eq!(
        times(&get(&basic.endpoint("http"), "/metrics").await.1),
        [""; 0]
    );
    basic.stop().await;

    let settings = ServiceSettings {
        measure_latency: true,
        ..ServiceSettings::default()
    };
    let ours = TestStore::start_with(AccessRules::Open, None, settings).await;
    Client::connect(&ours.endpoint("http"), "a")
        .await
        .put("1", "v")
        .await;
    let text = get(&ours.endpoint("http"), "/metrics").await.1;
    let labels = "grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"";
    assert_eq!(
        written(
            &text,
            &format!("grpc_server_handling_seconds_count{{{labels}}}")
        ),
        "1"
    );
    assert_eq!(
        written(
            &text,
            &format!("grpc_server_handling_seconds_bucket{{{labels},le=\"+Inf\"}}")
        ),
        "1"
    );
    assert!(
        value(
            &text,
            &format!("grpc_server_handling_seconds_sum{{{labels}}}")
        ) > 0.0
    );
    ours.stop().await;
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let etcd = start_etcd(&["--metrics", "extensive"]);
    Client::connect(&etcd.endpoint, "a")
        .await
        .put("1", "v")
        .await;
    assert_eq!(
        times(&text),
        times(&get(&etcd.endpoint, "/metrics").await.1)
    );
}
