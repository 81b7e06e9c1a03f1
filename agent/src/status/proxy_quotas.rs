//! Reports the pods and namespaces that have exhausted a quota of the node's proxy.

use std::time::Duration;

use landbridge_checks::{self as checks, Problem};
use landbridge_proxy_contract::control::{Request, TIMEOUT};
use landbridge_proxy_contract::quotas::ExhaustedQuota;
use tokio::sync::watch;
use tokio::time::sleep;

use crate::datapath::view::NodeView;
use crate::node::NodeContext;

const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// The maximum number of namespaces with an exhausted proxy quota that a node report lists.
const MAX_REPORTED_NAMESPACES: usize = 10;

pub(super) fn start(node: &mut NodeContext<'_>, view: NodeView) {
    let exhausted = watch::Sender::new(Vec::<ExhaustedQuota>::new());
    node.report.follow(exhausted.subscribe(), |report, quotas| {
        for quota in quotas {
            let problem = Problem::new(&checks::NODE_OBJECTS, quota.to_string());
            report.problems.push(problem);
        }
    });

    node.tasks.add("proxy quotas", async move {
        loop {
            exhausted.send_replace(exhausted_quotas(&view).await);
            sleep(POLL_INTERVAL).await;
        }
    });
}

/// Asks the proxy for its exhausted quotas. Returns one quota for each namespace, so that a tenant
/// with many pods cannot crowd other tenants out of the node report.
async fn exhausted_quotas(view: &NodeView) -> Vec<ExhaustedQuota> {
    let reply = view.ask_proxy::<Vec<ExhaustedQuota>>(Request::ExhaustedQuotas, TIMEOUT);

    // Report no quotas if the proxy does not respond. A missing proxy is reported separately.
    let Ok(mut quotas) = reply.await else {
        return Vec::new();
    };

    // Report only one exhausted quota per namespace. The namespace's own quota sorts first, so it
    // is preferred over the quotas of individual pods.
    quotas.sort();
    quotas.dedup_by(|next, previous| next.namespace == previous.namespace);
    quotas.truncate(MAX_REPORTED_NAMESPACES);
    quotas
}
