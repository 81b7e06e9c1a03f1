//! The program `landbridge-apiserver`.

use std::fs::{create_dir_all, read_to_string};
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, SystemTime};

use anyhow::{Context, bail, ensure};
use clap::{Args, Parser, Subcommand};
use landbridge_apiserver::agents::certificates::parse_validity;
use landbridge_apiserver::config::{Config, ServeArgs};
use landbridge_apiserver::serve::Apiserver;
use landbridge_apiserver::store::data_dir::cluster_of;
use landbridge_apiserver::store::revocation;
use landbridge_apiserver::store::{DEFAULT_DATA_DIR, client_files};
use landbridge_daemon::chart::translate_flags;
use landbridge_daemon::{LogArgs, name_service, shutdown_signal};
use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_kvstore_schema::ClusterName;
use landbridge_kvstore_server::raise_open_files;
use landbridge_objects::source;
use landbridge_pki::user::User;
use landbridge_pki::{Certificate, Pki, store_name};
use tracing::info;

const REVOKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Run the control plane of a cluster, issue and revoke certificates, and validate manifests
#[derive(Parser)]
#[command(name = "landbridge-apiserver", version, propagate_version = true)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    log: LogArgs,
}

#[derive(Subcommand)]
enum Command {
    Serve(Box<ServeArgs>),
    Certificate(CertificateArgs),
    Revoke(RevokeArgs),
    Check(CheckArgs),
}

#[derive(Args)]
struct PkiArgs {
    /// Data directory of the apiserver
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_DATA_DIR",
        value_name = "DIR",
        default_value = DEFAULT_DATA_DIR
    )]
    data_dir: PathBuf,
}

impl PkiArgs {
    /// Loads the cluster name and the cluster's CA from the data directory.
    fn load(&self, now: SystemTime) -> anyhow::Result<(ClusterName, Pki)> {
        let (cluster, _) = cluster_of(&self.data_dir)?;
        let pki = Pki::load(&self.data_dir.join("pki"), &cluster, now)?;
        Ok((cluster, pki))
    }
}

/// Issue a client certificate for the cluster's store
///
/// The cluster's CA signs it. The apiserver may run at the same time.
#[derive(Args)]
#[command(after_help = "\
Example:
  landbridge-apiserver certificate --user agent-node1 --out node1/")]
struct CertificateArgs {
    /// User of the certificate: agent-<node>, hubble-<cluster>, local-<cluster> or admin-<cluster>
    ///
    /// `agent-…` is for the Landbridge agent of a node, `hubble-…` for Hubble Relay, which reads flows from agents, and
    /// `local-…` for Cilium agents. `admin-…` may read and write everything in the store.
    #[arg(long, value_name = "NAME")]
    user: String,
    /// Directory for ca.crt, client.crt and client.key
    #[arg(long, value_name = "DIR")]
    out: PathBuf,
    #[command(flatten)]
    pki: PkiArgs,
    /// Validity of the certificate, from 10m to 365d [default: 365d]
    ///
    /// Agents renew their certificates after two thirds of the lifetime. Replace other certificates
    /// manually; `clusterctl status` warns before a user's latest certificate expires.
    #[arg(
        long,
        env = "LANDBRIDGE_APISERVER_CERTIFICATE_VALIDITY",
        value_name = "DURATION",
        value_parser = parse_validity
    )]
    certificate_validity: Option<Duration>,
}

/// Revoke a client certificate, and all others with its key
///
/// The store, the flow relay and all agents reject it immediately, even on open connections. This cannot be undone. The apiserver
/// must be running.
#[derive(Args)]
#[command(after_help = "\
Example:
  landbridge-apiserver revoke --certificate laptop/client.crt")]
struct RevokeArgs {
    /// File with the certificate
    ///
    /// The latest certificates for admin-<cluster>, hubble-<cluster> and local-<cluster> are in
    /// pki/manual/ in the data directory.
    #[arg(long, value_name = "FILE")]
    certificate: PathBuf,
    /// URL of the cluster's store
    #[arg(long, value_name = "URL", default_value = "https://127.0.0.1:2379")]
    store: String,
    #[command(flatten)]
    pki: PkiArgs,
}

/// Validate Kubernetes manifests and print their problems
#[derive(Args)]
#[command(after_help = "\
Example:
  landbridge-apiserver check --manifests manifests/")]
struct CheckArgs {
    /// Directory of manifests
    #[arg(long, env = "LANDBRIDGE_APISERVER_MANIFESTS", value_name = "DIR")]
    manifests: PathBuf,
}

fn main() -> ExitCode {
    name_service::use_built_in_sources();

    let arguments = Arguments::parse();
    let outcome = arguments.log.init().and_then(|()| match arguments.command {
        Command::Serve(args) => serve(*args),
        Command::Certificate(args) => certificate(&args),
        Command::Revoke(args) => revoke(args),
        Command::Check(args) => check(&args),
    });
    match outcome {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            let message = format!("{error:#}");
            eprintln!("error: {}", translate_flags(&message));
            ExitCode::FAILURE
        }
    }
}

#[tokio::main]
async fn serve(mut args: ServeArgs) -> anyhow::Result<()> {
    // Raise the open file limit first, because the store derives its connection limit from it.
    raise_open_files();
    let delay = *args.shutdown_delay;
    args.cluster.complete(&args.store.data_dir).await?;
    let config = Config::try_from(args)?;

    let signal = shutdown_signal()?;
    let shutdown = async {
        let signal = signal.await;
        info!(signal, "shutting down");
    };
    tokio::pin!(shutdown);
    let apiserver = tokio::select! {
        started = Apiserver::start(config) => started?,
        () = &mut shutdown => return Ok(()),
    };

    let delayed = async {
        shutdown.await;
        tokio::time::sleep(delay).await;
    };
    apiserver.run_until(delayed).await
}

fn certificate(args: &CertificateArgs) -> anyhow::Result<()> {
    let now = SystemTime::now();
    let (cluster, pki) = args.pki.load(now)?;
    let user = User::parse(&cluster, &args.user)?;
    if let User::Remote(peer) = &user {
        bail!(
            "--user: {} is the user of a connected cluster, which creates its own key; \
             run clusterctl connect with {peer} instead",
            args.user
        );
    }

    let pki = pki.limit_validity(args.certificate_validity);
    let credentials = pki.issue_client(&user, now)?;
    create_dir_all(&args.out)
        .with_context(|| format!("--out: cannot create {}", args.out.display()))?;
    credentials.write_to(&args.out)?;
    Ok(pki.keep_manual(&user, &credentials.certificate)?)
}

/// Runs the `revoke` command: checks that the certificate can safely be revoked, and records its
/// key as revoked in the running store.
#[tokio::main(flavor = "current_thread")]
async fn revoke(args: RevokeArgs) -> anyhow::Result<()> {
    let now = SystemTime::now();
    let (cluster, pki) = args.pki.load(now)?;

    let error_prefix = format!("--certificate: {}", args.certificate.display());
    let certificate = read_certificate(&args.certificate).context(error_prefix.clone())?;
    ensure!(
        pki.has_signed(&certificate),
        "{error_prefix} is not signed by the CA of cluster {cluster}, which refuses it already"
    );

    let key = certificate.client_key();
    let user = User::parse(&cluster, &key.user).context(error_prefix.clone())?;
    let admin = pki.admin(now)?;
    ensure!(
        read_certificate(&admin.certificate)?.client_key() != key,
        "{error_prefix} is the certificate of this apiserver, which cannot run without it; replace the CA instead"
    );

    let tls = Some(client_files(admin, Some(store_name(&cluster))));
    let options = ClientOptions {
        endpoints: vec![args.store],
        tls,
        request_timeout: REVOKE_TIMEOUT,
    };
    let store = KvClient::new(options).context("--store")?;
    revocation::revoke(&store, &user, &key)
        .await
        .context("cannot revoke the certificate; check --store, and that the apiserver runs")?;

    pki.forget_manual(&certificate)?;
    println!("revoked the certificate of {}", key.user);
    Ok(())
}

fn read_certificate(path: &Path) -> anyhow::Result<Certificate> {
    Ok(Certificate::from_pem(&read_to_string(path)?)?)
}

fn check(args: &CheckArgs) -> anyhow::Result<()> {
    let checked = source::validate(&args.manifests)?;
    for problem in checked.problems.iter() {
        println!("{problem}");
    }
    match checked.problems.len() {
        0 => Ok(()),
        1 => bail!("1 problem in {}", args.manifests.display()),
        problems => bail!("{problems} problems in {}", args.manifests.display()),
    }
}
