//! Health checks and `/debug/vars`, compared with etcd.

use landbridge_kvstore_server::AccessRules;
use landbridge_lab::requirement::{Requirement, met};
use serde_json::Value;

use crate::api::http::{get, post};
use crate::api::store::{TestStore, start_etcd};

#[tokio::test]
async fn health_checks_report_alarms() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    let endpoint = ours.endpoint("http");
    check_alarms(&endpoint).await;
    ours.stop().await;
    if met(&[Requirement::Etcd]) {
        let etcd = start_etcd(&[]);
        check_alarms(&etcd.endpoint).await;
    }
}

async fn check_alarms(endpoint: &str) {
    let set = async |action: &str, alarm: &str| {
        let body = format!(r#"{{"action":"{action}","memberID":"1","alarm":"{alarm}"}}"#);
        assert_eq!(post(endpoint, "/v3/maintenance/alarm", &body).await.0, 200);
    };
    let is = async |path: &str, status: u16, says: &str| {
        let answer = get(endpoint, path).await;
        assert!(
            answer.0 == status && answer.1.contains(says),
            "{path}: {answer:?}"
        );
    };
    set("ACTIVATE", "NOSPACE").await;
    let full = r#"{"health":"false","reason":"ALARM NOSPACE"}"#;
    assert_eq!(get(endpoint, "/health").await, (503, format!("{full}\n")));
    is(
        "/health?exclude=NOSPACE",
        200,
        r#"{"health":"true","reason":""}"#,
    )
    .await;
    is("/readyz?verbose", 200, "[+]data_corruption ok").await;
    set("ACTIVATE", "CORRUPT").await;
    is(
        "/health?exclude=NOSPACE",
        503,
        r#""reason":"ALARM CORRUPT""#,
    )
    .await;
    is("/health?exclude=NOSPACE&exclude=CORRUPT", 200, "true").await;
    is(
        "/readyz",
        503,
        "[-]data_corruption failed: alarm activated: CORRUPT\n",
    )
    .await;
    is("/readyz?exclude=data_corruption", 200, "ok").await;
    is("/livez", 200, "ok").await;
    let status = post(endpoint, "/v3/maintenance/status", "{}").await.1;
    let status: Value = serde_json::from_str(&status).unwrap();
    let mut errors: Vec<&str> = status["errors"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(Value::as_str)
        .collect();
    errors.sort_unstable();
    assert_eq!(
        errors,
        ["memberID:1 alarm:CORRUPT ", "memberID:1 alarm:NOSPACE "]
    );
    for alarm in ["NOSPACE", "CORRUPT"] {
        set("DEACTIVATE", alarm).await;
    }
    is("/health", 200, "true").await;
}

#[tokio::test]
async fn debug_vars_show_process_and_raft_state() {
    let ours = TestStore::start(AccessRules::Open, None).await;
    check_debug_vars(&ours.endpoint("http")).await;
    ours.stop().await;
    if met(&[Requirement::Etcd]) {
        let etcd = start_etcd(&[]);
        check_debug_vars(&etcd.endpoint).await;
    }
}

async fn check_debug_vars(endpoint: &str) {
    let (status, text) = get(endpoint, "/debug/vars").await;
    let variables: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(status, 200);
    assert!(
        variables["cmdline"][0].is_string()
            && variables["file_descriptor_limit"].as_u64() > Some(0),
        "{text}"
    );
    let raft = &variables["raft.status"];
    assert!(
        raft["id"].is_string() && raft["id"] == raft["lead"] && raft["raftState"] == "StateLeader",
        "{text}"
    );
    assert!(
        raft["term"].as_u64() > Some(0) && raft["commit"].as_u64() >= raft["applied"].as_u64(),
        "{text}"
    );
}
