//! `clusterctl invite`, `invites` and `join`: connect clusters whose administrators share no credentials.

use std::io::Read as _;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::{Duration, SystemTime};
use std::{fs, io};

use anyhow::{Context as _, bail};
use clap::{Args, Subcommand};
use landbridge_api::invites::invites_client::InvitesClient;
use landbridge_api::invites::{CreateRequest, ListRequest, ListResponse, RevokeRequest};
use landbridge_kvstore_schema::IpPrefix;
use landbridge_kvstore_schema::unix_time::unix_seconds;
use landbridge_output::{Format, Listing, Mark, eprintln, escaped, print_line};
use serde_json::json;

use crate::client::admin::Cluster;
use crate::client::contexts::{ClusterContext, Contexts};
use crate::commands::connect::{Encryption, JoinOptions, join};
use crate::runtime;
use crate::terminal::cells::{in_cluster, time_left};
use crate::terminal::completion::clusters;
use crate::terminal::reading::Asking;
use crate::terminal::reading::calls::Responses;

/// Invite another administrator's cluster to connect, without sharing credentials
///
/// Prints a token for `clusterctl join`. The token can be used once, by one cluster, until it
/// expires. Treat it like a password.
#[derive(Args, Debug)]
#[command(after_help = INVITE_EXAMPLES)]
pub(crate) struct Invite {
    #[command(flatten)]
    own_cluster: OwnCluster,
    /// Time until the token expires, at most 7days
    #[arg(long, default_value = "15m", value_name = "DURATION")]
    expires: humantime::Duration,
    /// Restrict the token to this cluster [default: the first cluster that uses it]
    #[arg(long = "for", value_name = "NAME")]
    for_cluster: Option<String>,
    /// Allowed node CIDRs for the invited cluster [default: its node subnets, if they are private]
    #[arg(long = "node-cidr", value_name = "CIDR", value_delimiter = ',')]
    node_cidrs: Vec<IpPrefix>,
}

const INVITE_EXAMPLES: &str = "\
Examples:
  # You operate cluster b, and another administrator cluster a
  clusterctl invite --cluster b --expires 15m > b.token

  # Send them the file. They then run
  clusterctl join b.token --cluster a";

/// Connect to another cluster using an invite token
///
/// Works like `clusterctl connect`, but uses the token instead of credentials for the other
/// cluster. Your apiserver must be able to reach the other cluster's apiserver on TCP port 2391.
#[derive(Args, Debug)]
#[command(
    after_help = "Examples:\n  clusterctl join b.token --cluster a\n  clusterctl join - --cluster a < b.token"
)]
pub(crate) struct Join {
    /// File with the token; `-` reads standard input
    #[arg(value_name = "FILE")]
    token: PathBuf,
    #[command(flatten)]
    own_cluster: OwnCluster,
    /// How long to wait for all nodes to connect, at most 30m. Without this flag, the command gives up
    /// earlier if nothing is reachable [default: 30s]
    #[arg(long, value_name = "DURATION", value_parser = crate::commands::connect::parse_timeout)]
    timeout: Option<humantime::Duration>,
    /// Whether to encrypt traffic between the clusters
    #[arg(long, default_value = "on", value_name = "MODE")]
    encryption: Encryption,
    /// Check that the clusters can be connected, without making changes
    #[arg(long)]
    dry_run: bool,
}

/// List or revoke active invites
#[derive(Args, Debug)]
#[command(
    args_conflicts_with_subcommands = true,
    after_help = "Examples:\n  clusterctl invites\n  clusterctl invites revoke b/07ab12cd"
)]
pub(crate) struct Invites {
    #[command(subcommand)]
    command: Option<InvitesCommand>,
    /// Output format
    #[arg(short, long, default_value = "table", value_name = "FORMAT")]
    output: Format,
    #[command(flatten)]
    asking: Asking,
}

#[derive(Debug, Subcommand)]
enum InvitesCommand {
    /// Revoke an invite, so that its token is no longer valid
    Revoke(Revoke),
}

#[derive(Args, Debug)]
struct Revoke {
    /// Invite to revoke, as listed by `clusterctl invites`
    #[arg(value_name = "CLUSTER/ID")]
    invite: String,
    #[command(flatten)]
    contexts: Contexts,
}

/// The cluster of the user.
#[derive(Args, Debug)]
struct OwnCluster {
    /// Your cluster: a kubeconfig context or a configured cluster name [default: the only cluster]
    #[arg(long = "cluster", value_name = "CLUSTER", add = clusters())]
    name: Option<String>,
    #[command(flatten)]
    contexts: Contexts,
}

impl OwnCluster {
    fn find(&self) -> anyhow::Result<ClusterContext> {
        if let Some(name) = &self.name {
            return self.contexts.find(name);
        }

        let mut clusters = self.contexts.find_all(&[])?;
        if clusters.len() > 1 {
            let names: Vec<_> = clusters
                .iter()
                .map(|context| context.name.as_str())
                .collect();
            bail!(
                "which one is your cluster? Use --cluster with one of: {}",
                names.join(", ")
            );
        }
        clusters.pop().context("no cluster is known")
    }
}

impl Invite {
    /// Creates an invite. Prints its token to standard output, and usage hints to standard error.
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let context = self.own_cluster.find()?;
        let valid_seconds = self.expires.as_secs().clamp(1, u32::MAX.into());
        let request = CreateRequest {
            for_cluster: self.for_cluster.clone().unwrap_or_default(),
            valid_seconds: valid_seconds.try_into().unwrap_or(u32::MAX),
            node_cidrs: self.node_cidrs.iter().map(ToString::to_string).collect(),
        };

        runtime()?.block_on(async {
            let cluster = Cluster::open(context).await?;
            let created = InvitesClient::new(cluster.channel.clone())
                .create(request)
                .await;
            let created = created
                .map_err(|status| cluster.error(&status))?
                .into_inner();
            print_line(&created.token)?;

            let name = escaped(&cluster.context.name);
            let id = created.invite.map(|invite| invite.id);
            let validity = humantime::format_duration(Duration::from_secs(valid_seconds));
            eprintln!(
                "{} the token is valid for one cluster and {validity}; treat it like a password",
                Mark::Good
            );
            eprintln!("  Use it: clusterctl join FILE --cluster THEIRS");
            eprintln!(
                "  Revoke it: clusterctl invites revoke {name}/{}",
                escaped(&id.unwrap_or_default())
            );
            Ok(())
        })
    }
}

impl Join {
    pub(crate) fn run(&self) -> anyhow::Result<()> {
        let context = self.own_cluster.find()?;
        let file = self.token.display();
        let token = if self.token.as_os_str() == "-" {
            let mut text = String::new();
            io::stdin().read_to_string(&mut text).map(|_| text)
        } else {
            fs::read_to_string(&self.token)
        };
        let token = token.with_context(|| format!("cannot read the invite {file}"))?;

        let options = JoinOptions {
            timeout: self.timeout.map(Into::into),
            encryption: self.encryption,
            dry_run: self.dry_run,
        };
        runtime()?.block_on(join(context, &token, options))
    }
}

impl Invites {
    /// Lists the active invites of all selected clusters, or runs the `revoke` subcommand.
    pub(crate) fn run(&self) -> anyhow::Result<ExitCode> {
        if let Some(InvitesCommand::Revoke(revoke)) = &self.command {
            return revoke.run().map(|()| ExitCode::SUCCESS);
        }

        let responses = runtime()?.block_on(self.asking.call(async |cluster: &Cluster| {
            InvitesClient::new(cluster.channel.clone())
                .list(ListRequest {})
                .await
        }))?;

        let list = listing(&responses)?;
        let text = list.render(
            self.output,
            &[("unreachable", json!(responses.unreachable))],
        )?;
        if !text.is_empty() {
            print_line(text)?;
        }

        if self.output.is_excerpt() {
            responses.report_unreachable();
        } else if self.output.is_for_people() {
            responses.report_unreachable();
            if list.is_empty() && !responses.clusters.is_empty() {
                eprintln!("no valid invites found");
            }
        }
        Ok(responses.exit_code(false))
    }
}

fn listing(responses: &Responses<ListResponse>) -> anyhow::Result<Listing> {
    let mut invites = Listing::new("InviteList", &["INVITE", "FOR", "TIME LEFT"], &[]);
    for (cluster, response) in &responses.clusters {
        for invite in &response.invites {
            let name = escaped(&format!("{cluster}/{}", invite.id));
            let guest = if invite.for_cluster.is_empty() {
                "any cluster"
            } else {
                &invite.for_cluster
            };
            let remaining_time = minutes_left(invite.expires);
            invites.push(
                name.clone(),
                &in_cluster(cluster, invite),
                vec![name, escaped(guest), remaining_time],
            )?;
        }
    }
    Ok(invites)
}

/// Formats the time until `expires`, a Unix timestamp. Less than two hours is shown in minutes.
fn minutes_left(expires: i64) -> String {
    const TWO_HOURS: i64 = 7200;

    let now = unix_seconds(SystemTime::now());
    match expires.saturating_sub(now) {
        seconds @ 1..TWO_HOURS => format!("{} minutes", (seconds + 59) / 60),
        _ => time_left(now, expires),
    }
}

impl Revoke {
    fn run(&self) -> anyhow::Result<()> {
        let (cluster, id) = self.invite.rsplit_once('/').with_context(|| {
            format!(
                "{:?} is not the name of an invite; `clusterctl invites` lists them as CLUSTER/ID",
                self.invite
            )
        })?;
        let context = self.contexts.find(cluster)?;

        runtime()?.block_on(async {
            let cluster = Cluster::open(context).await?;
            let request = RevokeRequest { id: id.to_owned() };
            let revoked = InvitesClient::new(cluster.channel.clone()).revoke(request).await;
            if !revoked.map_err(|status| cluster.error(&status))?.into_inner().revoked {
                bail!(
                    "cluster {cluster} has no invite {id:?}: it was used, has expired, or was revoked already"
                );
            }
            print_line(format_args!("{} the token is no longer valid", Mark::Good))
        })
    }
}
