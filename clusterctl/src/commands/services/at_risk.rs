//! `clusterctl services --at-risk`: services that one cluster or node can take down.

use std::process::ExitCode;

use landbridge_api::admin::GetStatusRequest;
use landbridge_output::{Listing, Mark, Tone, escaped};
use serde_json::json;

use super::list::mesh_services;
use crate::terminal::cells::list;
use crate::terminal::reading::{Answers, Reading, Shown};

/// Prints the services that have a single point of failure. The exit code reports a problem if
/// there are any.
pub(super) fn run(reading: &Reading, include_local: bool) -> anyhow::Result<ExitCode> {
    let request = GetStatusRequest {
        without_paths: true,
        without_services: false,
    };
    reading.run(request, |answers| {
        let services = at_risk(answers, include_local)?;
        let mut text = services.render(
            reading.output,
            &[("unreachable", json!(answers.unreachable))],
        )?;
        if reading.output.is_for_people() {
            answers.report_unreachable();
            if services.is_empty() && answers.unreachable.is_empty() {
                text = format!(
                    "{} no service depends on a single cluster or node",
                    Mark::Good
                );
            }
        }
        Ok(Shown {
            text,
            has_problems: !services.is_empty(),
        })
    })
}

/// Lists the services that are down or depend on a single cluster or node. Services that are not
/// global are listed only with `include_local`.
fn at_risk(answers: &Answers, include_local: bool) -> anyhow::Result<Listing> {
    let mut services = Listing::new(
        "ServiceList",
        &["SERVICE", "IS LOST WITH", "HEALTHY BACKENDS"],
        &[],
    );

    for ((namespace, name), service) in mesh_services(answers) {
        let healthy = service.healthy();
        let is_in_scope = service.global || include_local;
        let is_redundant = healthy > 0 && service.depends_on.is_empty();
        if !is_in_scope || is_redundant {
            continue;
        }

        let lost_with = if healthy == 0 {
            Tone::Bad.paint("it has no healthy backend now")
        } else {
            list(service.depends_on.iter().map(|part| escaped(part)))
        };
        let backends = service
            .backends
            .iter()
            .map(|(cluster, backends)| backends.describe(cluster, healthy));
        let name = escaped(&format!("{namespace}/{name}"));
        services.push(
            name.clone(),
            &service,
            vec![name, lost_with, list(backends)],
        )?;
    }
    Ok(services)
}
