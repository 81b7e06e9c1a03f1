//! Permissions of each user for each prefix.

use landbridge_kvstore_server::access::Permissions;

use super::*;

const OWN: &str = "paris";

/// One key for each prefix with its own rule.
const KEYS: [(&str, &str); 16] = [
    ("heartbeat", "cilium/.heartbeat"),
    ("state", "cilium/state/ip/v1/default/10.1.0.1"),
    ("cache", "cilium/cache/ip/v1/lyon/10.2.0.1"),
    ("own config", "cilium/cluster-config/paris"),
    ("longer config", "cilium/cluster-config/paris2"),
    ("peer config", "cilium/cluster-config/lyon"),
    ("own canary", "cilium/synced/paris/cilium/state/ip/v1"),
    ("peer canary", "cilium/synced/lyon/cilium/cache/ip/v1"),
    ("shared", "landbridge/shared/drain"),
    ("local", "landbridge/local/pods/shop/cart"),
    ("own report", "landbridge/health/n1/report"),
    ("own certificate", "landbridge/health/n1/certificate"),
    ("other report", "landbridge/health/n11/report"),
    ("config", "landbridge/config/readers/lyon"),
    ("lock", "landbridge/lock/publisher"),
    ("elsewhere", "cilium/other"),
];

fn permissions(user: &str) -> Option<Permissions> {
    permissions_after(Admission::Everyone, user)
}

fn permissions_after(admission: Admission, user: &str) -> Option<Permissions> {
    let names = |names: [&str; 2]| names.map(|name| ObjectName::new(name).unwrap());
    let own = ClusterName::new(OWN).unwrap();
    let readers = [ClusterName::new("lyon").unwrap()];
    access_rules(&own, admission, &names(["n1", "n11"]), &readers, [])
        .of(Some(user))
        .ok()
}

fn allowed(check: impl Fn(&KeyRange) -> bool) -> Vec<&'static str> {
    let may = |key: &str| check(&KeyRange::Single(key.to_owned().into()));
    KEYS.iter()
        .filter(|(_, key)| may(key))
        .map(|(what, _)| *what)
        .collect()
}

fn readable(user: &str) -> Vec<&'static str> {
    let permissions = permissions(user).unwrap();
    allowed(|range| permissions.read(range).is_ok())
}

fn writable(user: &str) -> Vec<&'static str> {
    let permissions = permissions(user).unwrap();
    allowed(|range| permissions.write(range).is_ok())
}

#[test]
fn the_admin_can_read_and_write_all_keys() {
    assert_eq!(readable("admin-paris").len(), KEYS.len());
    assert_eq!(writable("admin-paris").len(), KEYS.len());
}

#[test]
fn an_agent_can_read_the_records_for_agents_and_write_its_own_reports() {
    let expected = [
        "heartbeat",
        "state",
        "cache",
        "own config",
        "longer config",
        "peer config",
        "own canary",
        "peer canary",
        "shared",
        "local",
        "own report",
        "own certificate",
        "other report",
    ];
    assert_eq!(readable("agent-n1"), expected);
    assert_eq!(writable("agent-n1"), ["own report"]);
    assert_eq!(writable("agent-n11"), ["other report"]);
}

#[test]
fn cilium_agents_can_read_mirrored_clusters() {
    let expected = [
        "heartbeat",
        "cache",
        "own config",
        "longer config",
        "peer config",
        "own canary",
        "peer canary",
    ];
    assert_eq!(readable("local-paris"), expected);
    assert!(writable("local-paris").is_empty());
}

#[test]
fn a_peer_can_read_the_records_that_this_cluster_publishes() {
    assert_eq!(
        readable("remote-lyon"),
        ["heartbeat", "state", "own config", "own canary", "shared"]
    );
    assert!(writable("remote-lyon").is_empty());
}

#[test]
fn unknown_users_have_no_permissions() {
    for user in [
        "",
        "root",
        "remote-nice",
        "agent-n2",
        "admin-lyon",
        "local-lyon",
        "remote-lyon2",
        "agent-",
        "paris",
    ] {
        assert_eq!(permissions(user), None, "{user}");
    }
}

#[test]
fn a_range_is_readable_only_if_all_its_keys_are() {
    let prefixes = [
        "",
        "c",
        "cilium",
        "cilium/",
        "cilium/.heartbeat",
        "cilium/state",
        "cilium/state/",
        "cilium/cache",
        "cilium/cache/",
        "cilium/cluster-config/",
        "cilium/cluster-config/paris",
        "cilium/synced/",
        "cilium/synced/paris/",
        "cilium/state/identities/v1/id",
        "landbridge",
        "landbridge/",
        "landbridge/health/",
        "landbridge/health/n1",
        "landbridge/health/n1/",
        "landbridge/config",
        "landbridge/lock/",
        "landbridge/shared/",
        "landbridge/local/",
    ];
    for user in ["agent-n1", "local-paris", "remote-lyon"] {
        let permissions = permissions(user).unwrap();
        for prefix in prefixes {
            let closed = KeyRange::prefix(prefix.as_bytes());
            let open = KeyRange::From(prefix.as_bytes().to_vec().into());
            assert!(
                permissions.read(&open).is_err(),
                "{user} can read from {prefix:?} to the end"
            );
            assert!(
                permissions.write(&open).is_err(),
                "{user} can write from {prefix:?} to the end"
            );
            // If a range is readable, all keys in it must be readable.
            if permissions.read(&closed).is_ok() {
                for (what, key) in KEYS.iter().filter(|(_, key)| key.starts_with(prefix)) {
                    let key = KeyRange::Single((*key).to_owned().into());
                    assert!(
                        permissions.read(&key).is_ok(),
                        "{user} can read {prefix:?}, but not {what}"
                    );
                }
            }
        }
        let reads = |prefix: &str| {
            permissions
                .read(&KeyRange::prefix(prefix.as_bytes()))
                .is_ok()
        };
        assert!(
            !reads("") && !reads("cilium/") && !reads("landbridge/"),
            "{user}"
        );
        assert!(
            !reads("landbridge/config/") && !reads("landbridge/lock/"),
            "{user}"
        );
    }
}

#[test]
fn prefixes_that_cilium_watches_are_readable() {
    let reads = |user: &str, prefix: &str| {
        permissions(user)
            .unwrap()
            .read(&KeyRange::prefix(prefix.as_bytes()))
            .is_ok()
    };
    // Cilium watches these two without a trailing slash.
    assert!(reads("remote-lyon", "cilium/.heartbeat"));
    assert!(reads("remote-lyon", "cilium/state/identities/v1/id"));
    assert!(reads("local-paris", "cilium/.heartbeat"));
    assert!(reads("local-paris", "cilium/cache/identities/v1/lyon/id"));
    // A peer can read one config. It can neither list them, nor read others with the same prefix.
    assert!(!reads("remote-lyon", "cilium/cluster-config/"));
    assert!(!reads("remote-lyon", "cilium/cluster-config/paris"));
    assert!(!reads("remote-lyon", "cilium/synced/"));
}

#[test]
fn common_names_are_parsed_back() {
    let own = ClusterName::new(OWN).unwrap();
    for name in [
        "admin-paris",
        "local-paris",
        "hubble-paris",
        "agent-n1",
        "agent-n-1.eu",
        "remote-lyon",
    ] {
        assert_eq!(User::parse(&own, name).unwrap().common_name(&own), name);
    }
    for name in [
        "",
        "paris",
        "admin",
        "admin-lyon",
        "local-",
        "agent-",
        "agent-N",
        "remote-default",
        "root-paris",
    ] {
        assert!(User::parse(&own, name).is_err(), "{name}");
    }
}

#[test]
fn readers_of_flows_have_no_access_to_the_store() {
    assert!(permissions("hubble-paris").is_none());
}

#[test]
fn a_rebuilt_store_admits_administrators_then_peers_then_agents() {
    let admitted = |admission| {
        let users = ["admin-paris", "remote-lyon", "agent-n1", "local-paris"].into_iter();
        users
            .filter(|user| permissions_after(admission, user).is_some())
            .collect::<Vec<_>>()
    };
    assert_eq!(admitted(Admission::Administrators), ["admin-paris"]);
    assert_eq!(admitted(Admission::Peers), ["admin-paris", "remote-lyon"]);
    assert_eq!(admitted(Admission::Everyone).len(), 4);
}
