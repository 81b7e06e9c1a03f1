//! Defines the command-line flags that configure clustering.

use super::Kind::{Choice, Duration, Number, Switch, Text};
use super::{Flag, ignored, refused_on_first_start, supported};

const NO_DISCOVERY: &str =
    "discovery services are not supported: list all members in --initial-cluster";
const NO_V2: &str = "the v2 API is not supported";

pub(super) const FLAGS: &[Flag] = &[
    supported(
        "initial-cluster",
        Text,
        "",
        "All members with their peer URLs, as NAME=URL,… (default: only this member)",
    ),
    supported(
        "initial-cluster-state",
        Choice(&["new", "existing"]),
        "new",
        "Create a new cluster, or join an existing one; ignored after the first start",
    ),
    supported(
        "initial-cluster-token",
        Text,
        "etcd-cluster",
        "Distinguishes clusters with the same member names and URLs",
    ),
    supported(
        "initial-advertise-peer-urls",
        Text,
        "http://localhost:2380",
        "URLs of this member for other members",
    ),
    supported(
        "advertise-client-urls",
        Text,
        "http://localhost:2379",
        "URLs of this member for clients",
    ),
    supported(
        "set-member-localaddr",
        Switch,
        "false",
        "Connect to other members from the address in --initial-advertise-peer-urls",
    ),
    supported(
        "strict-reconfig-check",
        Switch,
        "true",
        "Refuse membership changes that would lose the quorum",
    ),
    supported(
        "max-learners",
        Number,
        "1",
        "Maximum number of learners, which are members without a vote",
    ),
    supported(
        "auto-compaction-mode",
        Choice(&["periodic", "revision"]),
        "periodic",
        "Unit of --auto-compaction-retention: time or revisions",
    ),
    supported(
        "auto-compaction-retention",
        Text,
        "0",
        "History to keep, such as 5m. A bare number is hours, or revisions in that mode; 0 keeps everything",
    ),
    supported(
        "force-new-cluster",
        Switch,
        "false",
        "UNSAFE: continue as a cluster of one member with the data of this member",
    ),
    ignored("pre-vote", Switch, "true", "pre-votes are always enabled"),
    refused_on_first_start("discovery", Text, "", NO_DISCOVERY),
    refused_on_first_start("discovery-srv", Text, "", NO_DISCOVERY),
    refused_on_first_start("discovery-token", Text, "", NO_DISCOVERY),
    refused_on_first_start("discovery-endpoints", Text, "", NO_DISCOVERY),
    ignored("discovery-srv-name", Text, "", NO_DISCOVERY),
    ignored("discovery-proxy", Text, "", NO_DISCOVERY),
    ignored("discovery-fallback", Text, "proxy", NO_DISCOVERY),
    ignored("discovery-dial-timeout", Duration, "2s", NO_DISCOVERY),
    ignored("discovery-request-timeout", Duration, "5s", NO_DISCOVERY),
    ignored("discovery-keepalive-time", Duration, "2s", NO_DISCOVERY),
    ignored("discovery-keepalive-timeout", Duration, "6s", NO_DISCOVERY),
    ignored("discovery-insecure-transport", Switch, "true", NO_DISCOVERY),
    ignored(
        "discovery-insecure-skip-tls-verify",
        Switch,
        "false",
        NO_DISCOVERY,
    ),
    ignored("discovery-cert", Text, "", NO_DISCOVERY),
    ignored("discovery-key", Text, "", NO_DISCOVERY),
    ignored("discovery-cacert", Text, "", NO_DISCOVERY),
    ignored("discovery-user", Text, "", NO_DISCOVERY),
    ignored("discovery-password", Text, "", NO_DISCOVERY),
    ignored("enable-v2", Switch, "false", NO_V2),
    ignored("v2-deprecation", Text, "not-yet", NO_V2),
    ignored("experimental-enable-v2v3", Text, "", NO_V2),
];
