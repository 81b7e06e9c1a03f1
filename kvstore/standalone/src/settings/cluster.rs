//! Settings of the cluster and of the connections between members.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use anyhow::{Context, Result, bail, ensure};
use landbridge_kvstore_server::engine::{ClusterOptions, ClusterState, InitialMember, PeerOptions};

use super::{advertised, check_url, urls};
use crate::flags::Values;
use crate::settings::tls;

/// Returns the options for the cluster that a new member creates or joins.
pub(super) fn first_start_options(values: &Values) -> Result<ClusterOptions> {
    values.check_first_start()?;
    let state = match values.text("initial-cluster-state") {
        "existing" => ClusterState::Existing,
        _ => ClusterState::New,
    };

    let name = values.text("name");
    let initial = members(&values.list("initial-cluster"))?;
    if let Some(local_member) = initial.iter().find(|member| member.name == name) {
        let advertised = advertised(values, "initial-advertise-peer-urls")?;
        check_peer_urls(name, &local_member.peer_urls, &advertised)?;
    } else if !initial.is_empty() {
        bail!(
            "couldn't find local name \"{name}\" in the initial cluster configuration: add {name}=URL to --initial-cluster"
        );
    } else if state == ClusterState::Existing {
        bail!(
            "--initial-cluster-state=existing needs --initial-cluster with all members, as printed by `member add`"
        );
    }

    Ok(ClusterOptions {
        initial,
        state,
        token: values.text("initial-cluster-token").to_owned(),
        force_new: values.switch("force-new-cluster"),
    })
}

/// Returns the cluster options for a member that already has a log.
///
/// The membership comes from the log. As in etcd, the initial cluster flags may be outdated, so an
/// error in them only causes a warning.
pub(super) fn restart_options(values: &Values, warnings: &mut Vec<String>) -> ClusterOptions {
    first_start_options(values).unwrap_or_else(|error| {
        warnings.push(format!(
            "ignoring the flags of the initial cluster, because the member was started before: {error:#}"
        ));
        ClusterOptions {
            initial: Vec::new(),
            state: ClusterState::Existing,
            token: values.text("initial-cluster-token").to_owned(),
            force_new: values.switch("force-new-cluster"),
        }
    })
}

/// Parses a member list of the form `name=URL,name=URL`. A member name can occur several times,
/// with different URLs.
fn members(list: &[&str]) -> Result<Vec<InitialMember>> {
    let mut members: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    let mut seen_urls = BTreeSet::new();
    for part in list {
        let (name, url) = part
            .split_once('=')
            .filter(|(name, _)| !name.is_empty())
            .with_context(|| format!("--initial-cluster: {part:?} is not name=URL"))?;
        check_url(url).context("--initial-cluster")?;
        ensure!(
            seen_urls.insert(url),
            "--initial-cluster: {url} occurs twice, but belongs to one member only"
        );
        members.entry(name).or_default().push(url.to_owned());
    }

    Ok(members
        .into_iter()
        .map(|(name, peer_urls)| InitialMember {
            name: name.to_owned(),
            peer_urls,
        })
        .collect())
}

/// Checks that `--initial-cluster` and `--initial-advertise-peer-urls` give a member the same URLs.
fn check_peer_urls(name: &str, initial: &[String], advertised: &[String]) -> Result<()> {
    if let Some(missing) = initial.iter().find(|url| !advertised.contains(url)) {
        bail!(
            "--initial-cluster has {name}={missing} but missing from --initial-advertise-peer-urls={}",
            advertised.join(",")
        );
    }
    if let Some(missing) = advertised.iter().find(|url| !initial.contains(url)) {
        bail!(
            "--initial-advertise-peer-urls has {missing} but missing from --initial-cluster={name}={}",
            initial.join(",")
        );
    }
    Ok(())
}

/// Returns the URLs and TLS settings for connections between members.
pub(super) fn peers(
    values: &Values,
    data_dir: &Path,
    warnings: &mut Vec<String>,
) -> Result<PeerOptions> {
    let listen = urls(values, "listen-peer-urls")?;
    let advertise = advertised(values, "initial-advertise-peer-urls")?;
    let tls = tls::peer_tls(values, &listen, data_dir, warnings)?;
    Ok(PeerOptions {
        listen,
        advertise,
        tls,
    })
}
