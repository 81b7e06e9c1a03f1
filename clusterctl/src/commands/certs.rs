//! `clusterctl certs`: lists the certificates of clusters.

use std::process::ExitCode;
use std::time::SystemTime;

use clap::Args;
use landbridge_api::admin::{CertificateStatus, GetStatusResponse};
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_output::{Listing, Tone, escaped};
use serde_json::json;

use crate::terminal::cells::{date, in_cluster, time_left};
use crate::terminal::reading::{Answers, Reading, SUMMARY, Shown};

/// List certificates and when they expire
///
/// Certificates are renewed automatically after two thirds of their lifetime, except for CA and
/// user certificates.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Certs {
    #[command(flatten)]
    reading: Reading,
    /// Exit with code 3 if a certificate expires within this time, such as 7days
    #[arg(long, value_name = "DURATION")]
    min: Option<humantime::Duration>,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl certs

  # In a monitoring script
  clusterctl certs --min 7days > /dev/null || echo 'a certificate expires soon'

Exit codes:
  0  success
  1  no cluster responded
  3  a certificate expires within --min
  5  some clusters did not respond";

impl Certs {
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let min_seconds_left = self
            .min
            .map_or(0, |min| i64::try_from(min.as_secs()).unwrap_or(i64::MAX));

        self.reading.run(SUMMARY, |answers| {
            let now = unix_seconds(SystemTime::now());
            let mut certificates = answers
                .clusters
                .iter()
                .flat_map(|cluster| &cluster.certificates);
            let has_problems = certificates
                .any(|certificate| certificate.expires < now.saturating_add(min_seconds_left));

            let list = listing(answers, now)?;
            let text = list.render(
                self.reading.output,
                &[("unreachable", json!(answers.unreachable))],
            )?;
            if self.reading.output.is_for_people() {
                answers.report_unreachable();
            }
            Ok(Shown { text, has_problems })
        })
    }
}

pub(crate) fn listing(answers: &Answers, now: i64) -> anyhow::Result<Listing> {
    let mut certificates = Listing::new(
        "CertificateList",
        &["CLUSTER", "CERTIFICATE", "EXPIRES", "TIME LEFT", "RENEWAL"],
        &["VALID FROM"],
    );
    for cluster in &answers.clusters {
        for certificate in &cluster.certificates {
            let cells = vec![
                escaped(&cluster.cluster),
                escaped(&certificate.name),
                date(certificate.expires),
                time_left(now, certificate.expires),
                renewal(cluster, certificate, now),
                date(certificate.valid_from),
            ];
            let name = escaped(&format!("{}/{}", cluster.cluster, certificate.name));
            certificates.push(name, &in_cluster(&cluster.cluster, certificate), cells)?;
        }
    }
    Ok(certificates)
}

/// Describes how a certificate is renewed, or reports that its renewal is overdue.
fn renewal(cluster: &GetStatusResponse, certificate: &CertificateStatus, now: i64) -> String {
    let CertificateStatus {
        name,
        valid_from,
        expires,
    } = certificate;
    if name == "ca" {
        return format!("clusterctl replace-ca {}", escaped(&cluster.cluster));
    }

    // Renewal is due after two thirds of the validity period.
    let is_overdue =
        expires.saturating_sub(now).saturating_mul(3) < expires.saturating_sub(*valid_from);
    if is_overdue {
        return Tone::Bad.paint("overdue");
    }

    // Certificates for users and for Cilium peers are not renewed automatically, so show the
    // command that renews them.
    let is_cilium_peer = |peer_name: &str| {
        cluster
            .peers
            .iter()
            .any(|peer| peer.is_cilium && peer.name == peer_name)
    };
    let method = match name.split_once(' ') {
        Some(("user", _)) => "landbridge-apiserver certificate",
        Some(("peer", peer_name)) if is_cilium_peer(peer_name) => "clusterctl connect",
        _ => "automatic",
    };
    method.to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_in_its_last_third_is_overdue() {
        let a = &GetStatusResponse {
            cluster: "a".to_owned(),
            ..GetStatusResponse::default()
        };
        let certificate = CertificateStatus {
            name: "server".to_owned(),
            valid_from: 0,
            expires: 300,
        };
        assert_eq!(renewal(a, &certificate, 200), "automatic");
        assert_eq!(renewal(a, &certificate, 201), Tone::Bad.paint("overdue"));
        let ca = CertificateStatus {
            name: "ca".to_owned(),
            ..certificate
        };
        assert_eq!(renewal(a, &ca, 299), "clusterctl replace-ca a");
    }
}
