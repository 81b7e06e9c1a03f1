//! Replaces command-line flags in a daemon's messages with the matching Helm chart values, if the
//! daemon was installed with the chart.
//!
//! Code always writes the flag, as in "raise --mtu", because most messages come from pure code that
//! does not know how Landbridge was installed. [`translate_flags`] is applied where a message leaves
//! the daemon, such as the log and the status.

use std::borrow::Cow;
use std::env;
use std::sync::LazyLock;

/// The environment variable that tells a daemon how it was installed. The Helm chart sets it to
/// `chart`.
const INSTALLER_VARIABLE: &str = "LANDBRIDGE_INSTALLED_BY";

static IS_INSTALLED_BY_CHART: LazyLock<bool> =
    LazyLock::new(|| env::var_os(INSTALLER_VARIABLE).is_some_and(|installer| installer == "chart"));

/// A command-line flag that log and status messages mention, and the Helm chart values that set it.
#[derive(Debug)]
pub struct Setting {
    /// The flag's name, without the leading dashes.
    pub flag: &'static str,
    values: &'static [&'static str],
}

impl Setting {
    const fn new(flag: &'static str, values: &'static [&'static str]) -> Self {
        Self { flag, values }
    }
}

/// Maps `landbridge-agent` flags to the Helm chart values that set them, so that log and status
/// messages can name the chart value instead of the flag.
pub const AGENT_SETTINGS: &[Setting] = &[
    Setting::new("acceleration", &["loadBalancer.acceleration"]),
    Setting::new("bandwidth-manager", &["bandwidthManager.enabled"]),
    Setting::new("chained", &["cni.chainingMode"]),
    Setting::new("forwarding-mode", &["loadBalancer.mode"]),
    Setting::new("host-policy-audit-mode", &["hostFirewall.auditMode"]),
    Setting::new("hubble", &["hubble.enabled"]),
    Setting::new("map-size", &["bpf.mapSizes"]),
    Setting::new("migration", &["migration.enabled"]),
    Setting::new("mtu", &["MTU"]),
    Setting::new("node-port-range", &["nodePort.range"]),
    Setting::new("policy-audit-mode", &["policyAuditMode"]),
    Setting::new("tunnel-port", &["tunnelPort"]),
    Setting::new("uplink", &["devices"]),
];

/// The `landbridge-apiserver serve` flags that are replaced with Helm chart values in messages.
///
/// `--encryption` is omitted, because messages also recommend the `clusterctl` flag of that name.
pub const APISERVER_SETTINGS: &[Setting] = &[
    Setting::new("alias-cidrs", &["clustermesh.aliasCIDRs"]),
    Setting::new("cluster", &["cluster.name"]),
    Setting::new("cluster-id", &["cluster.id"]),
    Setting::new("external-ip-cidr", &["externalIPs.cidrs"]),
    Setting::new("external-ips", &["externalIPs.enabled"]),
    Setting::new("hubble-relay-listen", &["hubble.relay.enabled"]),
    Setting::new("identity-labels", &["labels"]),
    Setting::new("kvstore-endpoints", &["etcd.endpoints"]),
    Setting::new("load-balancer-pool", &["loadBalancer.pool"]),
    Setting::new("max-clusters", &["clustermesh.maxConnectedClusters"]),
    Setting::new("mcs-api", &["clustermesh.mcsapi.enabled"]),
    Setting::new(
        "pod-cidr",
        &[
            "ipam.operator.clusterPoolIPv4PodCIDRList",
            "ipam.operator.clusterPoolIPv6PodCIDRList",
        ],
    ),
    Setting::new("previous-name", &["cluster.previousName"]),
    Setting::new("public-url", &["clustermesh.apiserver.publicURLs"]),
    Setting::new(
        "sync-endpoint-slices",
        &["clustermesh.enableEndpointSliceSynchronization"],
    ),
];

/// Replaces the flags in `message` with their chart values if the chart installed this daemon.
/// A flag that has no chart value is kept.
pub fn translate_flags(message: &str) -> Cow<'_, str> {
    if *IS_INSTALLED_BY_CHART && message.contains("--") {
        Cow::Owned(replace_flags(message))
    } else {
        Cow::Borrowed(message)
    }
}

fn replace_flags(message: &str) -> String {
    let is_separator = |character: char| !character.is_alphanumeric() && character != '-';
    let mut translated = String::new();
    let mut pieces = message.split_inclusive(is_separator).peekable();

    while let Some(piece) = pieces.next() {
        let word = piece.trim_end_matches(is_separator);
        let flag = word.strip_prefix("--");
        let mut settings = AGENT_SETTINGS.iter().chain(APISERVER_SETTINGS);

        if let Some(setting) = settings.find(|setting| flag == Some(setting.flag)) {
            translated.push_str("chart value ");
            translated.push_str(&setting.values.join(" or "));

            // The Helm chart has a nested value for each BPF map, so for `--map-size policy=…`,
            // append the map's name with a dot.
            let has_key =
                piece == "--map-size " && pieces.peek().is_some_and(|next| next.ends_with('='));
            translated.push_str(if has_key { "." } else { &piece[word.len()..] });
        } else {
            translated.push_str(piece);
        }
    }
    translated
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::flags::variable_name;

    const AGENT: &str = include_str!("../../deploy/chart/templates/agent.yaml");
    const APISERVER: &str = include_str!("../../deploy/chart/templates/apiserver.yaml");
    const HELPERS: &str = include_str!("../../deploy/chart/templates/_helpers.tpl");

    /// Returns the template code that sets `variable`: its list entry, a condition on the line
    /// above the entry, and the helpers that they include.
    fn code_of_variable(template: &str, variable: &str) -> String {
        let lines: Vec<_> = template.lines().collect();
        let indentation = |line: &str| line.len() - line.trim_start().len();
        let position = lines
            .iter()
            .position(|line| line.split([' ', ',']).any(|word| word == variable))
            .unwrap_or_else(|| panic!("the chart does not set {variable}"));

        let entry = lines[position];
        let nested_lines = lines[position + 1..]
            .iter()
            .copied()
            .take_while(|line| indentation(line) > indentation(entry));
        let mut code = entry.to_owned();
        code.extend(nested_lines);

        let line_above = lines[position - 1];
        if line_above.trim_start().starts_with("{{-") {
            code.push_str(line_above);
        }

        for helper in HELPERS.split("{{- define ").skip(1) {
            let (quoted_name, body) = helper.split_once(' ').unwrap();
            if code.contains(quoted_name) {
                code.push_str(body);
            }
        }
        code
    }

    /// Returns whether `code` reads `value`, by its full path or inside a `with` block.
    fn reads_value(code: &str, value: &str) -> bool {
        let is_read_in_block = value.rsplit_once('.').is_some_and(|(parent, field)| {
            code.contains(&format!("with .Values.{parent} "))
                && code.contains(&format!(" .{field} "))
        });
        is_read_in_block || code.contains(&format!(".Values.{value} "))
    }

    #[test]
    fn the_chart_sets_each_flag_from_its_values() {
        for (template, prefix, settings) in [
            (AGENT, "LANDBRIDGE_AGENT", AGENT_SETTINGS),
            (APISERVER, "LANDBRIDGE_APISERVER", APISERVER_SETTINGS),
        ] {
            assert!(code_of_variable(template, INSTALLER_VARIABLE).contains("value: chart}"));

            for setting in settings {
                let code = code_of_variable(template, &variable_name(prefix, setting.flag));
                for value in setting.values {
                    assert!(reads_value(&code, value), "{value} is not in {code}");
                }
            }
        }
    }

    #[test]
    fn only_whole_flags_with_a_chart_value_are_replaced() {
        for (message, expected) in [
            ("raise --mtu", "raise chart value MTU"),
            ("--cluster-id: 0…", "chart value cluster.id: 0…"),
            ("(--hubble=true)", "(chart value hubble.enabled=true)"),
            (
                "raise --map-size policy=… of it",
                "raise chart value bpf.mapSizes.policy=… of it",
            ),
            ("--map-size or a=1", "chart value bpf.mapSizes or a=1"),
            (
                "--host-policy-audit-mode",
                "chart value hostFirewall.auditMode",
            ),
            ("change --hubble-listen", "change --hubble-listen"),
            ("pod shop/web--mtu", "pod shop/web--mtu"),
            ("connect --encryption on", "connect --encryption on"),
        ] {
            assert_eq!(replace_flags(message), expected);
        }
    }
}
