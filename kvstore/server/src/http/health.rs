//! Health checks: `/health`, `/livez` and `/readyz`, as in etcd from 3.5.11 on.
//!
//! They need no permission, as they reveal nothing about keys.

use std::fmt::Write;
use std::sync::atomic::Ordering::Relaxed;

use http::{Response, StatusCode};
use tonic::body::Body;

use super::calls::CallCounters;
use super::router::{plain, typed};
use crate::grpc::Service;

/// The health checks that `/livez` runs, in the order in which they are printed.
const LIVE: &[&str] = &["serializable_read"];
/// The health checks that `/readyz` runs.
const READY: &[&str] = &[
    "data_corruption",
    "serializable_read",
    "linearizable_read",
    "non_learner",
    "disk_space",
];

/// Whether `path` is `/livez`, `/readyz`, or the path of one of their individual checks.
pub(super) fn is_check(path: &str) -> bool {
    checks(path).is_some()
}

/// Returns the names of the health checks that `path` selects.
fn checks(path: &str) -> Option<&'static [&'static str]> {
    let (all_checks, suffix) = match path.strip_prefix("/livez") {
        Some(suffix) => (LIVE, suffix),
        None => (READY, path.strip_prefix("/readyz")?),
    };
    if suffix.is_empty() {
        return Some(all_checks);
    }

    let name = suffix.strip_prefix('/')?;
    let index = all_checks.iter().position(|check| *check == name)?;
    Some(&all_checks[index..=index])
}

pub(super) async fn health(
    service: &Service,
    counters: &CallCounters,
    query: Option<&str>,
) -> Response<Body> {
    let excluded = values(query, "exclude");
    let is_local = values(query, "serializable")
        .first()
        .is_some_and(|value| value == "true");
    let reason = unhealthy_reason(service, &excluded, is_local).await;

    let health = serde_json::json!({
        "health": if reason.is_none() { "true" } else { "false" },
        "reason": reason.as_deref().unwrap_or_default(),
    });
    if reason.is_none() {
        counters.healthy.fetch_add(1, Relaxed);
        typed(
            StatusCode::OK,
            "text/plain; charset=utf-8",
            health.to_string(),
        )
    } else {
        counters.unhealthy.fetch_add(1, Relaxed);
        plain(StatusCode::SERVICE_UNAVAILABLE, format!("{health}\n"))
    }
}

/// Returns why the member is unhealthy, or `None` if it is healthy.
async fn unhealthy_reason(
    service: &Service,
    excluded: &[String],
    is_local: bool,
) -> Option<String> {
    if let Some(alarm) = service
        .active_alarms()
        .iter()
        .find(|alarm| !excluded.iter().any(|name| name == *alarm))
    {
        return Some(format!("ALARM {alarm}"));
    }
    // `exclude=NOSPACE` also makes the health check ignore a full disk, because restarting the
    // member would not help.
    if service.is_disk_full() && !excluded.iter().any(|name| name == "NOSPACE") {
        return Some("DISK FULL".to_owned());
    }
    if !is_local && !service.has_leader() {
        return Some("RAFT NO LEADER".to_owned());
    }

    service
        .can_read(is_local)
        .await
        .err()
        .map(|status| format!("RANGE ERROR:{}", status.message()))
}

/// Serves `/livez`, `/readyz`, or one of their individual checks. The response lists the result of
/// each check if a check fails, or if the query has the `verbose` parameter.
pub(super) async fn check(service: &Service, path: &str, query: Option<&str>) -> Response<Body> {
    let runs_all_checks = matches!(path, "/livez" | "/readyz");
    let excluded = if runs_all_checks {
        values(query, "exclude")
    } else {
        Vec::new()
    };

    let mut report = String::new();
    let mut is_healthy = true;
    for name in checks(path).unwrap_or_default() {
        if excluded.iter().any(|excluded| excluded == name) {
            continue;
        }

        let outcome = run_check(service, name).await;

        // The result is ignored because writing to a `String` cannot fail.
        let _ = match outcome {
            Ok(()) => writeln!(report, "[+]{name} ok"),
            Err(reason) => {
                is_healthy = false;
                writeln!(report, "[-]{name} failed: {reason}")
            }
        };
    }

    if !is_healthy {
        return plain(StatusCode::SERVICE_UNAVAILABLE, format!("{report}\n"));
    }
    if !has(query, "verbose") {
        report.clear();
    }
    plain(StatusCode::OK, report + "ok\n")
}

/// Runs the health check called `name`. The error is the reason why the check failed.
async fn run_check(service: &Service, name: &str) -> Result<(), String> {
    match name {
        "data_corruption" if service.active_alarms().contains(&"CORRUPT") => {
            Err("alarm activated: CORRUPT".to_owned())
        }
        // The failure message for a Raft learner matches etcd's.
        "non_learner" if service.is_learner() => Err("not supported for learner".to_owned()),
        "disk_space" if service.is_disk_full() => Err("the disk is full".to_owned()),
        "serializable_read" | "linearizable_read" => {
            let is_serializable = name == "serializable_read";
            service
                .can_read(is_serializable)
                .await
                .map_err(|status| status.message().to_owned())
        }
        _ => Ok(()),
    }
}

fn pairs(query: Option<&str>) -> impl Iterator<Item = (&str, &str)> {
    let pairs = query
        .unwrap_or_default()
        .split('&')
        .filter(|pair| !pair.is_empty());
    pairs.map(|pair| pair.split_once('=').unwrap_or((pair, "")))
}

fn has(query: Option<&str>, name: &str) -> bool {
    pairs(query).any(|(key, _)| key == name)
}

/// Returns the values of a query parameter. They are not percent-decoded, because no supported
/// value needs escaping.
fn values(query: Option<&str>, name: &str) -> Vec<String> {
    let values = pairs(query).filter(|(key, value)| *key == name && !value.is_empty());
    values.map(|(_, value)| value.to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_path_selects_all_checks_or_one() {
        assert_eq!(checks("/livez"), Some(LIVE));
        assert_eq!(
            checks("/readyz/linearizable_read"),
            Some(&["linearizable_read"][..])
        );
        for unknown in [
            "/livez/",
            "/livez/linearizable_read",
            "/readyzz",
            "/readyz/ping",
            "/",
            "/health",
        ] {
            assert_eq!(checks(unknown), None, "{unknown}");
        }
    }

    #[test]
    fn a_query_parameter_may_have_several_values_or_none() {
        let query = Some("exclude=NOSPACE&verbose&exclude=&exclude=CORRUPT");
        assert_eq!(values(query, "exclude"), ["NOSPACE", "CORRUPT"]);
        assert!(has(query, "verbose") && !has(query, "verbos") && !has(None, ""));
    }
}
