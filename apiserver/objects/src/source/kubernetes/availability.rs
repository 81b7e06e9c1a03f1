//! Checks whether the Kubernetes API responds. Watches notice a hanging API only after minutes.

use std::time::Duration;

use http::Request;
use kube::{Client, Error};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const INTERVAL: Duration = Duration::from_secs(2);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

/// Polls `/readyz` of the Kubernetes API and reports the result in `is_available`, until the future
/// is dropped.
///
/// # Errors
/// If the request cannot be created, which does not happen.
pub async fn check_availability(
    client: Client,
    is_available: watch::Sender<bool>,
) -> anyhow::Result<()> {
    loop {
        let request = Request::get("/readyz").body(Vec::new())?;
        let response = timeout(REQUEST_TIMEOUT, client.request_text(request)).await;

        // An API server that has lost its store responds with status 500. A client error such as 403
        // still shows that the server works.
        let responds = match response {
            Ok(Ok(_)) => true,
            Ok(Err(Error::Api(status))) => status.code < 500,
            Ok(Err(_)) | Err(_) => false,
        };

        is_available.send_if_modified(|value| std::mem::replace(value, responds) != responds);
        sleep(INTERVAL).await;
    }
}
