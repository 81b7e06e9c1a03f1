//! `landbridge-kvstore`: the store as a standalone server that replaces etcd.
//!
//! ```text
//! flags, ETCD_*, YAML ─► settings ─► server ─► runs until SIGTERM
//! snapshot …          ─► verifies, inspects or restores a file of `etcdctl snapshot save`
//! ```
//!
//! Exit codes are etcd's: 0 after a clean shutdown, 1 if the store failed or the settings are inconsistent, 2
//! for invalid flags. Messages that scripts and test suites wait for are also etcd's, see [`announce`].

mod flags;
mod log;
mod notify;
mod settings;
mod snapshot;

use std::env;
use std::pin::pin;
use std::process::ExitCode;

use anyhow::{Context, Result, anyhow};
use landbridge_daemon::{chain, name_service, shutdown_signal};
use landbridge_kvstore_server::backup::{BackupFile, import_etcd};
use landbridge_kvstore_server::{Server, raise_open_files};
use tracing::{error, info, warn};

use crate::flags::{Invocation, UsageError, Values};
use crate::settings::Settings;
use crate::snapshot::Failure;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// etcd's exit code for invalid flags.
const INVALID_FLAGS: u8 = 2;

/// Runs the `snapshot` subcommand, prints the help or the version, or starts the store server.
fn main() -> ExitCode {
    name_service::use_built_in_sources();

    let mut arguments = env::args().skip(1).peekable();
    if arguments
        .next_if(|word| word == snapshot::COMMAND)
        .is_some()
    {
        return run_snapshot_command(arguments);
    }

    match flags::parse(arguments, env::vars()) {
        Ok(Invocation::Help) => print!("{}", flags::help()),
        Ok(Invocation::Version) => print!("{}", flags::version()),
        Ok(Invocation::Serve(values)) => return serve(&values),
        Err(error) => {
            eprintln!("{error}\nrun `landbridge-kvstore --help` for all flags");
            // As in etcd, a positional argument exits with code 1 instead of 2.
            let is_flag = !matches!(error, UsageError::NoFlag(_));
            return if is_flag {
                ExitCode::from(INVALID_FLAGS)
            } else {
                ExitCode::FAILURE
            };
        }
    }
    ExitCode::SUCCESS
}

/// Runs `landbridge-kvstore snapshot`, prints any error, and returns the exit code.
fn run_snapshot_command(arguments: impl Iterator<Item = String>) -> ExitCode {
    match snapshot::run(arguments) {
        Ok(()) => ExitCode::SUCCESS,
        Err(Failure::InvalidArguments(text)) => {
            eprintln!("{text}");
            ExitCode::from(INVALID_FLAGS)
        }
        Err(Failure::Failed(error)) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn serve(values: &Values) -> ExitCode {
    // Raise the file limit before building the settings, whose connection limit depends on it.
    let open_files = raise_open_files();

    // Disable transparent huge pages. The kernel zeroes a huge page on first use, which stalls
    // writes, especially on VMs that return free memory to the host, and the whole page counts as
    // used memory. The store still works if this call fails.
    let _ = rustix::thread::disable_transparent_huge_pages(true);

    if let Err(error) = log::init(values) {
        eprintln!("error: {error:#}");
        return ExitCode::FAILURE;
    }
    info!(open_files, version = env!("CARGO_PKG_VERSION"), "starting");
    for warning in &values.warnings {
        warn!("{warning}");
    }

    match Settings::new(values).map(run) {
        Ok(Ok(())) => return ExitCode::SUCCESS,
        Ok(Err(error)) => error!(error = chain(error.as_ref()), "the store has failed"),
        Err(error) => error!(error = chain(error.as_ref()), "failed to verify flags"),
    }
    ExitCode::FAILURE
}

/// Imports existing etcd data from the data directory if needed, and then runs the store server
/// until a shutdown signal arrives or the store fails.
#[tokio::main]
async fn run(settings: Settings) -> Result<()> {
    // Install the signal handlers first, so that a signal can also stop the store during startup.
    let mut stop = pin!(shutdown_signal().context("cannot install signal handlers")?);
    for warning in &settings.warnings {
        warn!("{warning}");
    }

    let Settings {
        options, service, ..
    } = settings;
    let engine = options.engine.clone();
    let imported = tokio::task::spawn_blocking(move || import_etcd(&engine)).await?;
    if let Some(BackupFile { keys, revision, .. }) =
        imported.context("cannot use the data of etcd")?
    {
        info!(
            keys,
            revision, "imported the data of etcd, whose own files stay in the data directory"
        );
    }

    let server = tokio::select! {
        server = Server::start_with(options, service) => server?,
        signal = &mut stop => {
            info!(signal, "stopped before the store was ready");
            return Ok(());
        }
    };

    let outcome = run_until(&server, stop).await;
    let shutdown_result = server
        .shutdown()
        .await
        .context("cannot close the store cleanly");
    outcome.and(shutdown_result)
}

/// Reports readiness to the log and to the service manager once the store is ready. Returns after a
/// shutdown signal, or if the store stops by itself.
async fn run_until(server: &Server, stop: impl Future<Output = &'static str>) -> Result<()> {
    let mut ended = pin!(async {
        tokio::select! {
            signal = stop => {
                info!(signal, "stopping the store");
                Ok(())
            }
            reason = server.engine().ended() => {
                Err(anyhow!("{}", reason.unwrap_or_else(|| "the store has stopped".to_owned())))
            }
        }
    });

    tokio::select! {
        outcome = &mut ended => return outcome,
        () = server.engine().published() => announce(server),
    }
    ended.await
}

/// Logs that the store is ready and notifies the service manager. The log messages match etcd's,
/// because scripts wait for them.
fn announce(server: &Server) {
    let status = server.engine().status();
    info!(
        local_member_id = format!("{:x}", status.member_id),
        local_member_name = status.name,
        cluster_id = format!("{:x}", status.cluster_id),
        "published local member to cluster through raft"
    );
    info!("ready to serve client requests");

    for url in server.listen_urls() {
        let traffic = "grpc+http";
        let address = url.address.to_string();
        if url.tls {
            info!(traffic, address, "serving client traffic securely");
        } else {
            info!(
                traffic,
                address, "serving client traffic insecurely; this is strongly discouraged!"
            );
        }
    }

    if let Err(error) = notify::ready() {
        warn!(%error, "cannot notify the service manager that the store is ready");
    }
}
