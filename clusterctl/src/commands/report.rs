//! `clusterctl report`: collects what a developer needs to find a bug, without secrets and addresses.
//!
//! ```text
//! <name>.tar.gz
//!   README.txt               what is inside
//!   check.txt                the result of `clusterctl check`
//!   clusters/a/status.json   the complete status of a cluster
//!   clusters/a/drops.json    the last dropped packets
//!   clusters/a/maps/a1/…     services, policies and addresses in the BPF maps of some nodes
//!   clusters/a/logs/…        the last lines of all its programs, on Kubernetes
//! ```

mod redaction;

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::Context as _;
use clap::Args;
use flate2::Compression;
use flate2::write::GzEncoder;
use futures_util::future::join_all;
use k8s_openapi::api::core::v1::Pod;
use kube::api::{ListParams, LogParams};
use kube::{Api, ResourceExt as _};
use landbridge_api::admin::GetStatusRequest;
use landbridge_api::maps::Map;
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_output::{Mark, print_line, strip_colors};

use self::redaction::Redaction;
use crate::client::admin::in_time;
use crate::client::contexts::{Access, ClusterContext};
use crate::client::kubernetes::{api_error, client};
use crate::client::mesh::Member;
use crate::commands::bpf;
use crate::commands::check::report_text;
use crate::commands::observe::last_drops;
use crate::terminal::reading::{Asking, SUMMARY};
use crate::{PARTIAL, runtime};

/// The number of log lines collected from each pod.
const LOG_LINES: i64 = 2000;
/// The number of recent dropped flows collected from each cluster.
const DROPS: u64 = 500;
/// The number of nodes per cluster whose BPF maps are collected.
const NODES: usize = 3;
/// Logs, flows and BPF maps may take this many times `--timeout` to download.
const DOWNLOAD_TIMEOUT_FACTOR: u32 = 5;

/// Collect logs and status for a bug report
///
/// The archive contains the status of all clusters, the results of all checks, recent packet drops,
/// the BPF maps of three nodes per cluster and, on Kubernetes, the tail of every log. It contains
/// no keys. Each address is replaced with a consistent placeholder. Cluster, node, pod and service
/// names are not redacted.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Report {
    #[command(flatten)]
    asking: Asking,
    /// File to write [default: landbridge-report-TIME.tar.gz]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Do not redact addresses
    #[arg(long)]
    with_addresses: bool,
}

const EXAMPLES: &str = "\
Examples:
  clusterctl report
  clusterctl report a b -o report.tar.gz

Exit codes:
  0  success
  1  failure
  5  some clusters did not respond, and are missing from the file";

/// A text file in the report archive.
#[derive(Clone)]
struct ReportFile {
    /// The file's path, relative to the top-level folder of the report archive.
    path: String,
    text: String,
}

impl Report {
    /// Collects the status, logs and datapath state of all clusters, and writes them to an archive.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        let now = unix_seconds(SystemTime::now());
        let name = format!("landbridge-report-{now}");
        let path = self
            .output
            .clone()
            .unwrap_or_else(|| PathBuf::from(format!("{name}.tar.gz")));

        let contexts = self.asking.contexts()?;
        let timeout = self.asking.timeout();
        let (answers, cluster_files) = runtime()?.block_on(async {
            let status_query = self.asking.ask(GetStatusRequest::default());
            let log_queries = contexts.iter().map(|context| logs_of(context, timeout));
            let (answers, log_files) = tokio::join!(status_query, join_all(log_queries));
            let answers = answers?;

            let datapath_queries = contexts.iter().map(|context| datapath_of(context, timeout));
            let mut cluster_files = log_files.concat();
            cluster_files.extend(join_all(datapath_queries).await.concat());
            anyhow::Ok((answers, cluster_files))
        })?;

        let mut files = vec![
            ReportFile {
                path: "README.txt".to_owned(),
                text: self.readme(),
            },
            ReportFile {
                path: "check.txt".to_owned(),
                text: strip_colors(&report_text(&answers)),
            },
        ];
        for cluster in &answers.clusters {
            let status =
                serde_json::to_string_pretty(cluster).context("cannot write a status as JSON")?;
            files.push(ReportFile {
                path: format!("clusters/{}/status.json", cluster.cluster),
                text: status,
            });
        }
        files.extend(cluster_files);

        let count = files.len();
        self.write_archive(&path, &name, now, files)
            .with_context(|| format!("cannot write {}", path.display()))?;

        print_line(format_args!(
            "{} wrote {count} files to {}",
            Mark::Good,
            path.display()
        ))?;
        print_line(format_args!(
            "  Look inside before you share it: tar -xzf {}",
            path.display()
        ))?;
        answers.report_unreachable();
        Ok(if answers.unreachable.is_empty() {
            ExitCode::SUCCESS
        } else {
            ExitCode::from(PARTIAL)
        })
    }

    /// Creates a `.tar.gz` archive with `files` in `folder`. IP addresses are redacted unless
    /// `--with-addresses` is set.
    fn write_archive(
        &self,
        path: &Path,
        folder: &str,
        mtime_seconds: i64,
        files: Vec<ReportFile>,
    ) -> std::io::Result<()> {
        let archive_file = File::create_new(path)?;
        let mut archive = tar::Builder::new(GzEncoder::new(archive_file, Compression::default()));
        let mut redaction = Redaction::default();

        for file in files {
            let text = if self.with_addresses {
                file.text
            } else {
                redaction.apply(&file.text)
            };
            let mut header = tar::Header::new_gnu();
            header.set_size(text.len() as u64);
            header.set_mode(0o644);
            header.set_mtime(u64::try_from(mtime_seconds).unwrap_or_default());
            archive.append_data(
                &mut header,
                format!("{folder}/{}", file.path),
                text.as_bytes(),
            )?;
        }

        archive.into_inner()?.finish()?;
        Ok(())
    }

    fn readme(&self) -> String {
        let addresses = if self.with_addresses {
            "Addresses are included."
        } else {
            "Each address is consistently replaced by a placeholder."
        };
        format!(
            "Written by clusterctl {} of Landbridge.\n\n\
             check.txt                    result of all checks\n\
             clusters/NAME/status.json    status of each cluster\n\
             clusters/NAME/drops.json     last dropped packets, as `clusterctl observe -o json` prints them\n\
             clusters/NAME/maps/NODE/     services, policies and addresses in the BPF maps of some nodes\n\
             clusters/NAME/logs/          last lines of all programs, on Kubernetes\n\n\
             There are no keys and no certificates. {addresses} Names of clusters, nodes, pods and services are included.\n",
            env!("CARGO_PKG_VERSION")
        )
    }
}

/// Collects a cluster's recent drops and the BPF maps of a few nodes. If a query fails, its file
/// contains the error message instead.
async fn datapath_of(context: &ClusterContext, timeout: Duration) -> Vec<ReportFile> {
    // Skip an unreachable cluster silently, because the status query already reports it.
    let Ok(member) = Member::open_within(context.clone(), timeout).await else {
        return Vec::new();
    };

    let cluster = &member.cluster;
    let name = &member.name;
    let timeout = timeout.saturating_mul(DOWNLOAD_TIMEOUT_FACTOR);
    let text =
        |outcome: anyhow::Result<String>| outcome.unwrap_or_else(|error| format!("{error:#}"));
    let drops = in_time(name, timeout, last_drops(cluster, DROPS)).await;
    let mut files = vec![ReportFile {
        path: format!("clusters/{name}/drops.json"),
        text: text(drops),
    }];

    let status = async {
        cluster
            .api
            .clone()
            .get_status(SUMMARY)
            .await
            .map_err(|status| cluster.error(&status))
    };
    let nodes = in_time(name, timeout, status)
        .await
        .map_or_default(|status| status.into_inner().nodes);
    for node in nodes.iter().filter(|node| node.reporting).take(NODES) {
        for (map, file) in [
            (Map::Services, "services"),
            (Map::Policy, "policy"),
            (Map::Ipcache, "ipcache"),
        ] {
            let entries = in_time(name, timeout, bpf::table(cluster, &node.name, map)).await;
            files.push(ReportFile {
                path: format!("clusters/{name}/maps/{}/{file}.txt", node.name),
                text: strip_colors(&text(entries)),
            });
        }
    }
    files
}

/// Collects the logs of the Landbridge pods in a Kubernetes cluster. Errors are stored as files.
///
/// `timeout` applies to listing the pods. Each log has its own, longer timeout, because the pod's
/// node may be down.
async fn logs_of(context: &ClusterContext, timeout: Duration) -> Vec<ReportFile> {
    let Access::Kubernetes {
        kubeconfig,
        context: name,
    } = &context.access
    else {
        return Vec::new();
    };

    let folder = format!("clusters/{}/logs", context.name);
    let read_logs = async {
        let client = in_time(
            &context.name,
            timeout,
            client(kubeconfig.as_ref().clone(), name),
        )
        .await?;
        let landbridge_pods = ListParams::default().labels(
            "app.kubernetes.io/name in (landbridge-apiserver, landbridge-agent, landbridge-proxy)",
        );
        let pods = async {
            Api::<Pod>::all(client.clone())
                .list(&landbridge_pods)
                .await
                .map_err(api_error)
        };
        let pods = in_time(&context.name, timeout, pods).await?;

        let log_timeout = timeout.saturating_mul(DOWNLOAD_TIMEOUT_FACTOR);
        let downloads = pods
            .iter()
            .map(|pod| pod_log(&client, &context.name, pod, &folder, log_timeout));
        anyhow::Ok(join_all(downloads).await)
    };

    read_logs.await.unwrap_or_else(|error| {
        vec![ReportFile {
            path: format!("{folder}/error.txt"),
            text: format!("{error:#}"),
        }]
    })
}

/// Downloads the end of a pod's log as a report file. On failure, the file contains the error.
async fn pod_log(
    client: &kube::Client,
    cluster_name: &str,
    pod: &Pod,
    folder: &str,
    timeout: Duration,
) -> ReportFile {
    let namespace = pod.namespace().unwrap_or_default();
    let name = pod.name_any();
    let params = LogParams {
        tail_lines: Some(LOG_LINES),
        timestamps: true,
        ..LogParams::default()
    };

    let pods = Api::<Pod>::namespaced(client.clone(), &namespace);
    let download = async { pods.logs(&name, &params).await.map_err(api_error) };
    let log = in_time(cluster_name, timeout, download).await;
    ReportFile {
        path: format!("{folder}/{name}.log"),
        text: log.unwrap_or_else(|error| format!("{error:#}")),
    }
}
