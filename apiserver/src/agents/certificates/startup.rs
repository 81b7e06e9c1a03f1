//! The flags for certificates, and the start of the tasks that issue certificates.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use landbridge_daemon::Tasks;
use landbridge_kvstore_schema::ClusterName;
use landbridge_pki::Pki;

use super::{AgentCertificates, WorkloadIssuer, renew_agent_certificates};
use crate::cluster::{ClusterContext, PublisherRole};
use crate::store::data_dir::DataDir;

const MIN_VALIDITY: Duration = Duration::from_mins(10);

/// The flags for the certificates that the apiserver issues.
#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Certificates")]
pub struct IssuerArgs {
    /// Listen address for certificate requests from agents on Kubernetes, which authenticate with
    /// service account tokens
    ///
    /// Without it, issue certificates with `landbridge-apiserver certificate`.
    #[arg(long, value_name = "IP:PORT", conflicts_with = "manifests")]
    pub certificate_listen: Option<SocketAddr>,

    /// Maximum certificate lifetime, such as 24h [default: 90 days for connected clusters, 30 days
    /// for agents on Kubernetes, 24 hours for pods, a year for all others]
    ///
    /// This can only shorten the defaults. The minimum is 10m. Certificates are renewed after two
    /// thirds of their lifetime.
    #[arg(long, value_name = "DURATION", value_parser = parse_validity)]
    pub certificate_validity: Option<Duration>,
}

/// Parses a certificate lifetime such as `24h`. The lifetime must leave enough time to renew the
/// certificate before it expires.
///
/// # Errors
/// Fails if the text is not a duration, or is below the 10 minutes that are allowed for a renewal.
pub fn parse_validity(text: &str) -> Result<Duration, String> {
    let validity = humantime::parse_duration(text).map_err(|error| error.to_string())?;
    if validity < MIN_VALIDITY {
        Err("use 10m or more".to_owned())
    } else {
        Ok(validity)
    }
}

/// Opens the cluster's CA, and creates the CA if the cluster is new.
pub(crate) fn open_pki(
    cluster: &ClusterName,
    args: &IssuerArgs,
    data_dir: &DataDir,
) -> anyhow::Result<Arc<Pki>> {
    let pki = Pki::open(&data_dir.join("pki"), cluster, SystemTime::now())?;
    pki.check_owner(data_dir.former_names())?;
    Ok(Arc::new(pki.limit_validity(args.certificate_validity)))
}

/// Starts the tasks that issue certificates to pods and to agents.
pub(crate) fn start(
    cluster: &ClusterContext<'_>,
    args: &IssuerArgs,
    role: &PublisherRole,
    tasks: &mut Tasks,
) {
    let pki = &cluster.pki;
    let issuer = WorkloadIssuer {
        pki: Arc::clone(pki),
        store: role.store.clone(),
        origin: cluster.settings.origin.clone(),
    };
    let issuing = Box::pin(issuer.run(role.is_publisher.clone()));
    tasks.spawn_cancellable("certificates of pods", async {
        issuing.await;
        // The issuer only returns when the publisher task has ended. Keep this task alive, so that
        // the apiserver reports the publisher's error as the cause.
        std::future::pending().await
    });

    // Without Kubernetes, an agent authenticates its renewal with its current certificate.
    let Some(namespace) = cluster.settings.source.namespace() else {
        let renewal = renew_agent_certificates(
            Arc::clone(pki),
            role.store.clone(),
            cluster.records.clone(),
            role.is_publisher.clone(),
        );
        tasks.spawn_cancellable("certificates of agents", async {
            renewal.await;
            Ok(())
        });
        return;
    };

    // On Kubernetes, an agent authenticates with the service account token of its pod.
    if let Some((listen, kubernetes)) = args.certificate_listen.zip(cluster.kubernetes.clone()) {
        let certificates = AgentCertificates {
            pki: Arc::clone(pki),
            origin: cluster.settings.origin.clone(),
            hosts: cluster.settings.store.hosts(),
            kubernetes,
            namespace: namespace.to_owned(),
        };
        let served = certificates.serve(listen);
        tasks.spawn_cancellable("certificates of agents", async {
            served.await.map(|never| match never {})
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn certificates_are_valid_long_enough_to_be_renewed() {
        assert_eq!(parse_validity("24h"), Ok(Duration::from_hours(24)));
        assert!(parse_validity("9m").is_err() && parse_validity("10").is_err());
    }
}
