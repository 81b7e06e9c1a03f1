//! Settings of the store, made from the flags. All rules that involve several flags are checked here.

mod cluster;
mod self_signed;
mod tls;

use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::{Context, Result, bail, ensure};
use landbridge_kvstore_server::backup::RestoreOptions;
use landbridge_kvstore_server::engine::{CorruptChecks, EngineOptions};
use landbridge_kvstore_server::wal::WalOptions;
use landbridge_kvstore_server::{
    Access, AuthOptions, CompactionMode, ListenAddress, ListenUrl, NameList, ServerOptions,
    ServiceSettings, WebPages,
};

use crate::flags::{Values, parse_duration};

/// Feature gates of etcd 3.6 and 3.7.
const FEATURES: [&str; 11] = [
    "AllAlpha",
    "AllBeta",
    "CompactHashCheck",
    "FastLeaseKeepAlive",
    "InitialCorruptCheck",
    "LeaseCheckpoint",
    "LeaseCheckpointPersist",
    "PriorityRequest",
    "SetMemberLocalAddr",
    "StopGRPCServiceOnDefrag",
    "TxnModeWriteWithSharedBuffer",
];

/// Maximum election timeout, as in etcd.
const MAX_ELECTION_TIMEOUT: Duration = Duration::from_secs(50);

/// Lifetime of auth tokens if `--auth-token-ttl` is 0, as in etcd.
const DEFAULT_TOKEN_TTL: Duration = Duration::from_mins(5);

/// The paths of a certificate and its private key.
#[derive(Clone, Debug)]
struct CertificateFiles {
    certificate: PathBuf,
    key: PathBuf,
}

/// The validated configuration that the store server is started with.
#[derive(Debug)]
pub(crate) struct Settings {
    pub(crate) options: ServerOptions,
    pub(crate) service: ServiceSettings,
    /// The warnings to log at startup.
    pub(crate) warnings: Vec<String>,
}

impl Settings {
    /// Builds the server settings from the flags.
    ///
    /// # Errors
    /// If flags are inconsistent. The message says what to change.
    pub(crate) fn new(values: &Values) -> Result<Self> {
        let mut warnings = Vec::new();
        check_features(values)?;

        let listen = client_listen_urls(values)?;
        if values.is_given("listen-client-urls") && !values.is_given("advertise-client-urls") {
            bail!(
                "--advertise-client-urls is required when --listen-client-urls is set explicitly"
            );
        }
        let advertise = advertised(values, "advertise-client-urls")?;
        let listen_metrics = match values.some("listen-metrics-urls") {
            Some(_) => urls(values, "listen-metrics-urls")?,
            None => Vec::new(),
        };

        let data_dir = data_dir(values);
        let tls = tls::client_tls(values, &listen, &listen_metrics, &data_dir, &mut warnings)?;
        let access = Access::Store(auth_options(values, &mut warnings)?);
        let engine = engine(values, data_dir, &mut warnings)?;
        let names = |flag| NameList::new(values.list(flag));
        let web_pages = WebPages {
            origins: names("cors"),
            hosts: names("host-whitelist"),
        };

        let options = ServerOptions {
            engine,
            listen,
            listen_metrics,
            advertise,
            tls,
            access,
            web_pages,
        };
        Ok(Self {
            options,
            service: service(values)?,
            warnings,
        })
    }
}

/// Returns the URLs of `--listen-client-urls` and `--listen-client-http-urls`, which must differ.
fn client_listen_urls(values: &Values) -> Result<Vec<ListenUrl>> {
    let mut listen = urls(values, "listen-client-urls")?;
    if values.some("listen-client-http-urls").is_some() {
        for url in urls(values, "listen-client-http-urls")? {
            ensure!(
                !listen.contains(&url),
                "cannot bind both --listen-client-urls and --listen-client-http-urls on the same url {url}"
            );
            listen.push(url);
        }
    }
    Ok(listen)
}

/// Settings for restoring a snapshot, from the flags that the member will be started with.
///
/// # Errors
/// If flags are inconsistent.
pub(crate) fn restore_options(values: &Values) -> Result<RestoreOptions> {
    Ok(RestoreOptions {
        data_dir: data_dir(values),
        wal_dir: values.some("wal-dir").map(PathBuf::from),
        name: values.text("name").to_owned(),
        cluster: cluster::first_start_options(values)?,
        advertise: advertised(values, "initial-advertise-peer-urls")?,
        bump_revision: 0,
        mark_compacted: false,
        wal: WalOptions::default(),
    })
}

/// Builds the authentication options. An invalid bcrypt cost falls back to the default, as in etcd.
fn auth_options(values: &Values, warnings: &mut Vec<String>) -> Result<AuthOptions> {
    let token_setting = values.text("auth-token");
    let token = token_setting
        .parse()
        .with_context(|| format!("--auth-token={token_setting} is invalid"))?;

    let default_cost = AuthOptions::default().bcrypt_cost;
    let cost = values.number("bcrypt-cost");
    let bcrypt_cost = u32::try_from(cost)
        .ok()
        .filter(|cost| (4..=31).contains(cost));
    if bcrypt_cost.is_none() {
        warnings.push(format!(
            "--bcrypt-cost={cost} is not between 4 and 31, using {default_cost}"
        ));
    }

    Ok(AuthOptions {
        token,
        bcrypt_cost: bcrypt_cost.unwrap_or(default_cost),
    })
}

/// Checks the Raft heartbeat interval and election timeout against etcd's limits.
fn check_raft_timing(heartbeat: Duration, election_timeout: Duration) -> Result<()> {
    ensure!(
        !heartbeat.is_zero(),
        "--heartbeat-interval must be >0 (set to 0ms)"
    );
    ensure!(
        !election_timeout.is_zero(),
        "--election-timeout must be >0 (set to 0ms)"
    );
    ensure!(
        5 * heartbeat <= election_timeout,
        "--election-timeout[{}ms] should be at least as 5 times as --heartbeat-interval[{}ms]",
        election_timeout.as_millis(),
        heartbeat.as_millis()
    );
    ensure!(
        election_timeout <= MAX_ELECTION_TIMEOUT,
        "--election-timeout[{}ms] is too long, and should be set less than {}ms",
        election_timeout.as_millis(),
        MAX_ELECTION_TIMEOUT.as_millis()
    );
    Ok(())
}

/// Builds the storage engine's options from the flags: Raft timing, directories, limits and cluster
/// membership.
fn engine(values: &Values, data_dir: PathBuf, warnings: &mut Vec<String>) -> Result<EngineOptions> {
    let heartbeat = Duration::from_millis(values.number("heartbeat-interval"));
    let election_timeout = Duration::from_millis(values.number("election-timeout"));
    check_raft_timing(heartbeat, election_timeout)?;

    let snapshot_entries = values.number("snapshot-count");
    ensure!(
        snapshot_entries > 0,
        "--snapshot-count is 0: set it to 1 or more"
    );

    let mut options = EngineOptions {
        wal_dir: values.some("wal-dir").map(PathBuf::from),
        name: values.text("name").to_owned(),
        peers: cluster::peers(values, &data_dir, warnings)?,
        max_learners: usize::try_from(values.number("max-learners"))?,
        snapshot_entries,
        quota_bytes: values.integer("quota-backend-bytes"),
        election_timeout,
        heartbeat,
        slow_apply: values.duration("warning-apply-duration"),
        token_ttl: match values.number("auth-token-ttl") {
            0 => DEFAULT_TOKEN_TTL,
            seconds => Duration::from_secs(seconds),
        },
        corrupt_checks: corrupt_checks(values),
        ..EngineOptions::new(data_dir)
    };

    if !values.switch("strict-reconfig-check") {
        options.strict_reconfig_check = None;
    }

    // An existing write-ahead log already records the membership, so errors in the initial cluster
    // flags are fatal only on the first start.
    options.cluster = if options.has_log() {
        cluster::restart_options(values, warnings)
    } else {
        cluster::first_start_options(values)?
    };
    Ok(options)
}

/// Returns the source IP for connections to other members, which is this member's advertised peer
/// IP. Returns `None` unless etcd's `SetMemberLocalAddr` feature is enabled.
fn local_address(values: &Values) -> Option<IpAddr> {
    let is_enabled =
        values.switch("set-member-localaddr") || has_feature(values, "SetMemberLocalAddr");
    if !is_enabled {
        return None;
    }

    let mut addresses = values
        .list("initial-advertise-peer-urls")
        .into_iter()
        .filter_map(|url| url.parse::<ListenUrl>().ok())
        .filter_map(|url| match url.address {
            ListenAddress::Tcp(address) => Some(address.ip()),
            ListenAddress::Unix(_) => None,
        });
    addresses.find(|address| !address.is_unspecified() && !address.is_loopback())
}

/// Whether `--feature-gates` enables `feature`. Before etcd 3.6, each feature had a separate flag.
fn has_feature(values: &Values, feature: &str) -> bool {
    values
        .list("feature-gates")
        .into_iter()
        .any(|gate| gate.split_once('=') == Some((feature, "true")))
}

/// Refuses unknown feature gates.
fn check_features(values: &Values) -> Result<()> {
    for feature in values.list("feature-gates") {
        let (name, value) = feature
            .split_once('=')
            .with_context(|| format!("missing bool value for {feature}"))?;
        ensure!(
            FEATURES.contains(&name),
            "--feature-gates: unrecognized feature gate: {name}"
        );
        ensure!(
            ["true", "false"].contains(&value),
            "--feature-gates: {name} takes true or false"
        );
    }
    Ok(())
}

/// Builds the corruption check settings. etcd has two periodic checks. This store has a single
/// check that detects the same differences, and runs it at the shorter of the two intervals.
fn corrupt_checks(values: &Values) -> CorruptChecks {
    let interval = |name: &str| Some(values.duration(name)).filter(|time| !time.is_zero());
    let checks_compact_hash = values.switch("experimental-compact-hash-check-enabled")
        || has_feature(values, "CompactHashCheck");
    let compact_hash_interval = if checks_compact_hash {
        interval("compact-hash-check-time")
    } else {
        None
    };

    CorruptChecks {
        at_start: values.switch("experimental-initial-corrupt-check")
            || has_feature(values, "InitialCorruptCheck"),
        every: interval("corrupt-check-time")
            .into_iter()
            .chain(compact_hash_interval)
            .min(),
    }
}

fn data_dir(values: &Values) -> PathBuf {
    let name = values.text("name");
    values
        .some("data-dir")
        .map_or_else(|| PathBuf::from(format!("{name}.etcd")), PathBuf::from)
}

/// Builds the settings of the gRPC services from the flags, and validates their limits and
/// intervals.
fn service(values: &Values) -> Result<ServiceSettings> {
    const REQUEST_HEADROOM_BYTES: usize = 1 << 20;

    let size =
        |name: &str| usize::try_from(values.number(name)).with_context(|| format!("--{name}"));
    let max_request_bytes = size("max-request-bytes")?;
    let upper_limit = usize::try_from(i32::MAX)? - REQUEST_HEADROOM_BYTES;
    ensure!(
        (1..=upper_limit).contains(&max_request_bytes),
        "--max-request-bytes is {max_request_bytes}: set it to 1 to {upper_limit}"
    );

    let max_txn_ops = size("max-txn-ops")?;
    ensure!(max_txn_ops > 0, "--max-txn-ops is 0: set it to 1 or more");

    let progress_interval = values.duration("watch-progress-notify-interval");
    ensure!(
        !progress_interval.is_zero(),
        "--watch-progress-notify-interval is 0: set it to 10m"
    );

    let ping_interval = values.duration("grpc-keepalive-interval");
    let ping_timeout = values.duration("grpc-keepalive-timeout");
    ensure!(
        !ping_timeout.is_zero(),
        "--grpc-keepalive-timeout is 0: set it to 20s"
    );

    let mut settings = ServiceSettings {
        max_request_bytes,
        max_txn_ops,
        progress_interval,
        compaction: compaction(values)?,
        ping_interval: Some(ping_interval).filter(|interval| !interval.is_zero()),
        ping_timeout,
        measure_latency: values.text("metrics") == "extensive",
        slow_request: values.duration("warning-unary-request-duration"),
        ..ServiceSettings::default()
    };

    // Keep the server's default stream limit, which is lower than etcd's, unless the flag is set.
    if values.is_given("max-concurrent-streams") {
        settings.max_streams = max_concurrent_streams(values)?;
    }
    Ok(settings)
}

/// Returns the value of `--max-concurrent-streams`, which must be positive and fit in a `u32`.
fn max_concurrent_streams(values: &Values) -> Result<u32> {
    let streams = values.number("max-concurrent-streams");
    let streams = u32::try_from(streams).ok().filter(|streams| *streams > 0);
    streams.with_context(|| {
        let given = values.text("max-concurrent-streams");
        format!(
            "--max-concurrent-streams is {given}: set it to 1 to {}",
            u32::MAX
        )
    })
}

/// Parses the automatic compaction mode and its retention.
fn compaction(values: &Values) -> Result<CompactionMode> {
    let retention_text = values.text("auto-compaction-retention");
    match values.text("auto-compaction-mode") {
        "revision" => {
            let revisions = retention_text
                .parse::<i64>()
                .ok()
                .filter(|revisions| *revisions >= 0);
            let revisions = revisions.with_context(|| {
                format!("error parsing auto-compaction-retention {retention_text:?}: set a number of revisions, 0 keeps everything")
            })?;
            Ok(CompactionMode::Revision(revisions))
        }
        _ => Ok(CompactionMode::Periodic(retention(retention_text)?)),
    }
}

/// Parses the retention period of the store's history. A number without a unit means hours, and 0
/// keeps all history.
fn retention(text: &str) -> Result<Duration> {
    let hours = text
        .parse::<u32>()
        .ok()
        .map(|hours| Duration::from_hours(u64::from(hours)));
    let Some(retention) = hours.or_else(|| parse_duration(text)) else {
        bail!(
            "error parsing auto-compaction-retention {text:?}: set hours, or a duration such as 5m"
        );
    };
    Ok(if retention.is_zero() {
        Duration::MAX
    } else {
        retention
    })
}

/// Parses the listen URLs in the flag `name` and removes duplicates.
fn urls(values: &Values, name: &str) -> Result<Vec<ListenUrl>> {
    let list = values.list(name);
    ensure!(
        !list.is_empty(),
        "--{name} is empty: set a URL such as http://localhost:2379"
    );

    let mut urls: Vec<ListenUrl> = Vec::new();
    for url in list {
        let url = url.parse().with_context(|| format!("--{name}"))?;
        if !urls.contains(&url) {
            urls.push(url);
        }
    }
    Ok(urls)
}

/// Returns the advertised URLs in the flag `name`. These URLs may contain host names.
fn advertised(values: &Values, name: &str) -> Result<Vec<String>> {
    let list = values.list(name);
    ensure!(
        !list.is_empty(),
        "--{name} is empty: set the URL of this member"
    );
    list.into_iter()
        .map(|url| {
            check_url(url).with_context(|| format!("--{name}"))?;
            Ok(url.to_owned())
        })
        .collect()
}

/// Validates an advertised URL as etcd does: it must be a Unix socket URL, or an HTTP(S) URL with
/// `host:port` and no path.
fn check_url(url: &str) -> Result<()> {
    let scheme = url.split_once("://");
    let (scheme, rest) =
        scheme.with_context(|| format!("URL scheme must be http, https, unix, or unixs: {url}"))?;
    match scheme {
        "unix" | "unixs" => Ok(()),
        "http" | "https" => {
            let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
            ensure!(path.is_empty(), "URL must not contain a path: {url}");
            let port = host
                .rsplit_once(':')
                .filter(|(host, _)| !host.contains(':') || host.ends_with(']'));
            let (_, port) = port.with_context(|| {
                format!("URL address does not have the form \"host:port\": {url}")
            })?;
            port.parse::<u16>()
                .map(drop)
                .with_context(|| format!("invalid port in {url}"))
        }
        _ => bail!("URL scheme must be http, https, unix, or unixs: {url}"),
    }
}

#[cfg(test)]
mod tests;
