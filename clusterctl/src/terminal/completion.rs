//! Shell completion, including cluster and service names.
//!
//! `source <(COMPLETE=bash clusterctl)` enables it. The shell then calls this program for each completion. kubectl calls
//! `kubectl_complete-landbridge` instead, which is a link to this program.

use std::env;
use std::ffi::OsString;
use std::path::Path;
use std::time::Duration;

use clap::Command;
use clap_complete::engine::{ArgValueCandidates, CompletionCandidate, complete};
use landbridge_api::admin::GetStatusRequest;
use landbridge_checks::{ALL, Check};
use landbridge_output::print_line;
use tokio::time::timeout;

use crate::client::contexts::Contexts;
use crate::client::mesh;
use crate::runtime;

/// The name under which kubectl looks for completions of `kubectl landbridge` (kubectl, "Plugins").
const KUBECTL_COMPLETION: &str = "kubectl_complete-landbridge";
/// Tells kubectl not to complete names of files (cobra, `ShellCompDirectiveNoFileComp`).
const NO_FILES: &str = ":4";
/// Timeout for looking up service names. It is short because the user's shell blocks meanwhile.
const SERVICES_TIMEOUT: Duration = Duration::from_secs(1);

/// Returns shell completions for cluster names.
pub(crate) fn clusters() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        Contexts::from_environment()
            .names()
            .into_iter()
            .map(CompletionCandidate::new)
            .collect()
    })
}

/// Returns shell completions for the names of global services.
pub(crate) fn services() -> ArgValueCandidates {
    ArgValueCandidates::new(|| known_services(false).unwrap_or_default())
}

/// Returns shell completions for the names of all services, global or not.
pub(crate) fn all_services() -> ArgValueCandidates {
    ArgValueCandidates::new(|| known_services(true).unwrap_or_default())
}

/// Queries all clusters for service names to offer as shell completions. Services that are not
/// global are included only with `include_local`.
fn known_services(include_local: bool) -> anyhow::Result<Vec<CompletionCandidate>> {
    let mut names: Vec<String> = runtime()?.block_on(async {
        let mut service_names = Vec::new();
        let collect_names = async {
            // Spend at most half of the time on connecting, to leave time for the queries.
            let mesh =
                mesh::Mesh::open(&Contexts::from_environment(), &[], SERVICES_TIMEOUT / 2).await;
            for member in mesh.members {
                let mut api = member.cluster.api;
                let status = api
                    .get_status(GetStatusRequest {
                        without_paths: true,
                        without_services: false,
                    })
                    .await?
                    .into_inner();
                let services = status
                    .services
                    .into_iter()
                    .filter(|service| service.global || include_local);
                service_names.extend(
                    services.map(|service| format!("{}/{}", service.namespace, service.name)),
                );
            }
            anyhow::Ok(())
        };

        // After an error or a timeout, offer the names that were collected so far.
        let _ = timeout(SERVICES_TIMEOUT, collect_names).await;
        service_names
    });

    names.sort();
    names.dedup();
    Ok(names.into_iter().map(CompletionCandidate::new).collect())
}

/// Prints completions and returns true if kubectl invoked this program as its completion plugin.
pub(crate) fn answer_kubectl(command: &mut Command) -> anyhow::Result<bool> {
    let mut args: Vec<OsString> = env::args_os().collect();
    let name = args
        .first()
        .and_then(|program| Path::new(program).file_name());
    if name.is_none_or(|name| name != KUBECTL_COMPLETION) {
        return Ok(false);
    }

    let last_index = args.len().saturating_sub(1);
    let folder = env::current_dir().ok();
    args[0] = "clusterctl".into();
    for candidate in complete(command, args, last_index, folder.as_deref())? {
        let help = candidate
            .get_help()
            .map_or_default(|help| format!("\t{help}"));
        print_line(format_args!("{}{help}", candidate.get_value().display()))?;
    }
    print_line(NO_FILES)?;
    Ok(true)
}

/// Returns shell completions for check codes such as `M0501`.
pub(crate) fn checks() -> ArgValueCandidates {
    ArgValueCandidates::new(|| {
        let candidate =
            |check: &Check| CompletionCandidate::new(check.code).help(Some(check.healthy.into()));
        ALL.iter().map(candidate).collect()
    })
}
