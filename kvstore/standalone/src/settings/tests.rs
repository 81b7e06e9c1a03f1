use std::path::Path;

use super::*;
use crate::flags::{self, Invocation};

fn settings(line: &str) -> Result<Settings> {
    match flags::parse(line.split_whitespace().map(str::to_owned), []) {
        Ok(Invocation::Serve(values)) => Settings::new(&values),
        other => panic!("{other:?}"),
    }
}

#[test]
fn defaults_match_etcd() {
    let Settings {
        options,
        service,
        warnings,
        ..
    } = settings("").unwrap();
    assert_eq!(options.engine.data_dir, Path::new("default.etcd"));
    assert_eq!(options.listen, ["http://127.0.0.1:2379".parse().unwrap()]);
    assert_eq!(options.advertise, ["http://localhost:2379"]);
    assert_eq!(
        (service.max_txn_ops, service.max_request_bytes),
        (128, 1_572_864)
    );
    assert_eq!(service.compaction, CompactionMode::Periodic(Duration::MAX));
    assert!(warnings.is_empty(), "{warnings:?}");
}

/// The texts up to `--cert-file a` are those of etcd 3.5.16.
#[test]
fn inconsistent_flags_are_refused() {
    for (line, text) in [
        (
            "--listen-client-urls http://127.0.0.1:1",
            "--advertise-client-urls is required when",
        ),
        (
            "--name x --initial-cluster y=http://localhost:2380",
            "couldn't find local name \"x\" in the initial",
        ),
        (
            "--initial-advertise-peer-urls http://localhost:1 --initial-cluster default=http://localhost:2",
            "--initial-cluster has default=http://localhost:2 but missing from --initial-advertise-peer-urls=",
        ),
        (
            "--election-timeout 200",
            "--election-timeout[200ms] should be at least as 5 times as",
        ),
        (
            "--election-timeout 60000",
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        (
            "--listen-client-urls https://127.0.0.1:1 --advertise-client-urls https://a:1",
            "TLS key/cert",
        ),
        (
            "--advertise-client-urls http://0.0.0.0",
            "URL address does not have the form \"host:port\"",
        ),
        (
            "--advertise-client-urls http://a:1/b",
            "URL must not contain a path",
        ),
        (
            "--advertise-client-urls ftp://a:1",
            "URL scheme must be http, https, unix, or unixs",
        ),
        ("--listen-peer-urls http://name:1", "--listen-peer-urls"),
        ("--cert-file a", "--cert-file needs --key-file"),
        (
            "--cert-file a --key-file b --client-cert-auth",
            "needs --trusted-ca-file",
        ),
        (
            "--cert-file a --key-file b --tls-min-version TLS1.3 --cipher-suites x",
            "only TLS1.3 is enabled",
        ),
        (
            "--cert-file a --key-file b --tls-max-version TLS1.2 --cipher-suites TLS_AES_128_GCM_SHA256",
            "lists only suites of TLS 1.3",
        ),
        (
            "--initial-cluster-state existing",
            "needs --initial-cluster",
        ),
        (
            "--initial-cluster default=http://a:1,b=http://a:1",
            "occurs twice",
        ),
        (
            "--auto-compaction-retention x",
            "error parsing auto-compaction-retention",
        ),
        (
            "--auto-compaction-mode revision --auto-compaction-retention 5m",
            "set a number of revisions",
        ),
        ("--snapshot-count 0", "--snapshot-count is 0"),
        (
            "--max-concurrent-streams 0",
            "--max-concurrent-streams is 0",
        ),
        (
            "--max-concurrent-streams 4294967296",
            "set it to 1 to 4294967295",
        ),
        ("--listen-metrics-urls https://127.0.0.1:1", "TLS key/cert"),
        ("--listen-metrics-urls nonsense", "--listen-metrics-urls"),
    ] {
        let error = format!("{:#}", settings(line).unwrap_err());
        assert!(error.contains(text), "{line}: {error}");
    }
}

#[test]
fn certificate_checks_are_never_silently_ignored() {
    let data_dir = tempfile::tempdir().unwrap();
    let client_flags = "--auto-tls --listen-client-urls https://127.0.0.1:1 \
                        --advertise-client-urls https://a:1";
    let peer_flags = "--peer-auto-tls --listen-peer-urls https://127.0.0.1:2";

    for (tls_flags, flag, value) in [
        (client_flags, "--client-cert-auth", "true"),
        (client_flags, "--trusted-ca-file", "a"),
        (client_flags, "--client-crl-file", "a"),
        (client_flags, "--client-cert-allowed-hostname", "a"),
        (peer_flags, "--peer-client-cert-auth", "true"),
        (peer_flags, "--peer-trusted-ca-file", "a"),
        (peer_flags, "--peer-crl-file", "a"),
        (peer_flags, "--peer-cert-allowed-cn", "a"),
        (peer_flags, "--peer-cert-allowed-cn", "0"),
        (peer_flags, "--peer-cert-allowed-cn", "false"),
        (peer_flags, "--peer-cert-allowed-hostname", "a"),
    ] {
        let line = format!(
            "--data-dir {} {tls_flags} {flag}={value}",
            data_dir.path().display()
        );
        let error = format!("{:#}", settings(&line).unwrap_err());
        assert!(
            error.contains(&format!("{flag} cannot be used with")),
            "{line}: {error}"
        );
    }

    let warnings = settings("--peer-client-cert-auth").unwrap().warnings;
    assert!(
        warnings
            .concat()
            .contains("--peer-client-cert-auth is ignored"),
        "{warnings:?}"
    );
}

/// etcd 3.6 has renamed these flags. kubeadm and older configurations use both names.
#[test]
fn renamed_flags_have_an_effect_under_both_names() {
    for prefix in ["", "experimental-"] {
        let flags = [
            "watch-progress-notify-interval 5s",
            "corrupt-check-time 7s",
            "initial-corrupt-check",
        ];
        let line: String = flags
            .iter()
            .map(|flag| "--".to_owned() + prefix + flag + " ")
            .collect();
        let Settings {
            options,
            service,
            warnings,
        } = settings(&line).unwrap();
        assert_eq!(service.progress_interval, Duration::from_secs(5), "{line}");
        assert_eq!(
            options.engine.corrupt_checks.every,
            Some(Duration::from_secs(7)),
            "{line}"
        );
        assert!(options.engine.corrupt_checks.at_start, "{line}");
        assert!(warnings.is_empty(), "{warnings:?}");
    }
}

#[test]
fn initial_cluster_is_parsed_like_in_etcd() {
    let line = "--name b --initial-advertise-peer-urls http://b:1,http://b:2 \
                --initial-cluster b=http://b:2,a=http://a:1,b=http://b:1 --initial-cluster-token t";
    let Ok(Invocation::Serve(values)) =
        flags::parse(line.split_whitespace().map(str::to_owned), [])
    else {
        panic!("{line}")
    };
    let cluster = cluster::first_start_options(&values).unwrap();
    let members: Vec<_> = cluster
        .initial
        .iter()
        .map(|m| (m.name.as_str(), m.peer_urls.len()))
        .collect();
    assert_eq!(
        (members, cluster.token.as_str()),
        (vec![("a", 1), ("b", 2)], "t")
    );
}

#[test]
fn retention_without_a_unit_is_in_hours() {
    assert_eq!(retention("2").unwrap(), Duration::from_hours(2));
    assert_eq!(retention("5m").unwrap(), Duration::from_mins(5));
    assert_eq!(retention("0").unwrap(), Duration::MAX);
}

#[test]
fn connection_and_metrics_flags_are_applied() {
    let line = "--auto-compaction-mode revision --auto-compaction-retention 1000 --max-concurrent-streams 7 \
                --grpc-keepalive-interval 0 --grpc-keepalive-timeout 3s --metrics extensive \
                --listen-metrics-urls http://127.0.0.1:1,http://127.0.0.1:2";
    let Settings {
        options,
        service,
        warnings,
    } = settings(line).unwrap();
    assert_eq!(service.compaction, CompactionMode::Revision(1000));
    assert_eq!((service.max_streams, service.ping_interval), (7, None));
    assert_eq!(
        (service.ping_timeout, service.measure_latency),
        (Duration::from_secs(3), true)
    );
    assert_eq!(options.listen_metrics.len(), 2);
    assert!(warnings.is_empty(), "{warnings:?}");
}

#[test]
fn negative_quota_is_accepted() {
    let quota = |line| {
        settings(line).map(|settings| (settings.options.engine.quota_bytes, settings.warnings))
    };
    assert_eq!(quota("").unwrap(), (0, Vec::new()));
    assert_eq!(
        quota("--quota-backend-bytes 8589934592").unwrap(),
        (8 << 30, Vec::new())
    );
    assert_eq!(quota("--quota-backend-bytes=-1").unwrap(), (-1, Vec::new()));
}

#[test]
fn corruption_check_uses_the_shorter_interval() {
    let compared = |line| settings(line).unwrap().options.engine.corrupt_checks;
    let every = |seconds| Some(Duration::from_secs(seconds));
    assert_eq!(
        compared("--experimental-compact-hash-check-time 5s"),
        CorruptChecks::default()
    );
    let line = "--experimental-corrupt-check-time 2m --experimental-initial-corrupt-check";
    assert_eq!(
        compared(line),
        CorruptChecks {
            at_start: true,
            every: every(120)
        }
    );
    let line = "--experimental-corrupt-check-time 2m --experimental-compact-hash-check-enabled";
    assert_eq!(
        compared(line),
        CorruptChecks {
            at_start: false,
            every: every(60)
        }
    );
}
