//! `clusterctl ui`: shows the map of the mesh in a browser.
//!
//! ```text
//! browser ── HTTP on 127.0.0.1 ──► server ─┬─ files      the page, which this program contains
//!                                          ├─ /events    status and traffic of all clusters, as they change
//!                                          ├─ /flows     as `clusterctl observe`
//!                                          └─ /why       as `clusterctl why`
//! ```
//!
//! [`access`] decides who may read the data.

mod access;
mod client_user;
mod clusters;
mod flows;
mod server;
mod state;

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Command, Stdio};

use anyhow::{Context as _, ensure};
use clap::Args;
use landbridge_output::{Tone, eprintln, print_line};
use tokio::net::TcpListener;

use self::access::Access;
use self::clusters::Clusters;
use self::server::Server;
use crate::runtime;
use crate::terminal::reading::Asking;

/// Show a live map of the mesh in a browser: connections, latencies and dropped packets
///
/// The page is served locally until you interrupt the command. It can only be opened with the
/// private URL that the command prints.
#[derive(Args, Debug)]
#[command(after_help = EXAMPLES)]
pub(crate) struct Ui {
    #[command(flatten)]
    asking: Asking,
    /// Port on 127.0.0.1 [default: any free port]
    #[arg(
        long,
        default_value_t = 0,
        hide_default_value = true,
        value_name = "PORT"
    )]
    port: u16,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_browser: bool,
}

const EXAMPLES: &str = "\
Examples:
  # Show a map of all configured clusters
  clusterctl ui

  # On another machine: forward the port, then open the link in your browser
  ssh -t -L 8800:127.0.0.1:8800 admin@host clusterctl ui --port 8800 --no-browser";

impl Ui {
    /// Serves the web UI on localhost and polls the clusters, until the user presses Ctrl-C.
    pub(crate) fn run(self) -> anyhow::Result<()> {
        let contexts = self.asking.contexts()?;
        ensure!(
            !landbridge_map::FILES.is_empty(),
            "this clusterctl has no map: install Node.js 26 or later with npm, then build it again"
        );

        runtime()?.block_on(async {
            let address = SocketAddr::from((Ipv4Addr::LOCALHOST, self.port));
            let listener = TcpListener::bind(address).await;
            let listener =
                listener.with_context(|| format!("--port: cannot listen at {address}"))?;
            let address = listener
                .local_addr()
                .context("cannot get the listen address of the web UI")?;

            let access = Access::new()?;
            let link = format!("http://{address}/#token={}", access.token());
            let clusters = Clusters::new(contexts, self.asking.timeout());
            let server = Server::new(access, clusters.state(), self.asking.files().clone());

            // Keep the link at the end of the line, because scripts read the last word.
            print_line(format_args!(
                "Map, until Ctrl-C: {}",
                Tone::Command.paint(&link)
            ))?;
            if !self.no_browser {
                open_browser(&link);
            }

            tokio::select! {
                never = clusters.watch() => never,
                ended = server.run(listener) => ended,
                signal = tokio::signal::ctrl_c() => Ok(signal?),
            }
        })
    }
}

/// Opens the link in the default browser. Does nothing when running as root.
fn open_browser(link: &str) {
    if rustix::process::geteuid().is_root() {
        return;
    }

    let mut open = Command::new(if cfg!(target_os = "macos") {
        "open"
    } else {
        "xdg-open"
    });
    let started = open
        .arg(link)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn();
    if started.is_err() {
        eprintln!("No browser was found: open the link yourself");
    }
}
