//! Sends an arbitrary API call to all clusters concurrently.

use std::process::ExitCode;

use futures_util::future::join_all;
use landbridge_output::{Mark, eprintln};
use tonic::{Response, Status};

use super::{Asking, Unreachable};
use crate::client::admin::Cluster;
use crate::client::contexts::ClusterContext;
use crate::{PARTIAL, PROBLEMS};

/// The responses of all clusters to a call, with the names of their contexts.
pub(crate) struct Responses<T> {
    pub(crate) clusters: Vec<(String, T)>,
    pub(crate) unreachable: Vec<Unreachable>,
}

impl Asking {
    /// Calls all clusters concurrently, and returns the responses in cluster order.
    pub(crate) async fn call<T>(
        &self,
        call: impl AsyncFn(&Cluster) -> Result<Response<T>, Status>,
    ) -> anyhow::Result<Responses<T>> {
        let call = async |context: ClusterContext| {
            let name = context.name.clone();
            let answer = async {
                let cluster = Cluster::open(context).await?;
                let response = call(&cluster)
                    .await
                    .map_err(|status| cluster.error(&status))?;
                anyhow::Ok(response.into_inner())
            };
            let answer = self.in_time(&name, answer).await;
            answer.map(|response| (name, response))
        };

        let mut responses = Responses {
            clusters: Vec::new(),
            unreachable: Vec::new(),
        };
        for answer in join_all(self.contexts()?.into_iter().map(call)).await {
            match answer {
                Ok(response) => responses.clusters.push(response),
                Err(error) => responses.unreachable.push(error),
            }
        }
        Ok(responses)
    }
}

impl<T> Responses<T> {
    /// Prints the clusters that did not respond to the API call.
    pub(crate) fn report_unreachable(&self) {
        for Unreachable { reason, .. } in &self.unreachable {
            eprintln!("{} {reason}", Mark::Bad);
        }
    }

    pub(crate) fn exit_code(&self, has_problems: bool) -> ExitCode {
        match (self.clusters.is_empty(), self.unreachable.is_empty()) {
            (true, _) => ExitCode::FAILURE,
            (false, false) => ExitCode::from(PARTIAL),
            (false, true) if has_problems => ExitCode::from(PROBLEMS),
            (false, true) => ExitCode::SUCCESS,
        }
    }
}
