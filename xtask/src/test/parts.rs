//! The tests that need more than the build, or take too long for the gate. All others run in the gate.
//!
//! This file is pure: it decides which tests a command runs, and what has to be installed for them.

use crate::setup::{
    Extra, GATEWAY_TESTS, HELM, HUBBLE, INTEROP, LINUX_5_10, LINUX_6_1, LINUX_6_12, LINUX_6_18,
    LINUX_7_3, Linux, PROMETHEUS, SPIFFE,
};

/// Where a test runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Level {
    /// `cargo xtask test`, and `--full`.
    Gate,
    /// Only `--full`.
    Full,
    /// Only `--kernel`. Tests of the other levels start them in virtual machines.
    Guest,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Need {
    Setup(Extra),
    /// The container image of the debug build.
    Image,
    /// The Debian package of the debug build.
    Package,
}

struct Part {
    /// The name that selects this part when it is given as a filter.
    name: &'static str,
    level: Level,
    /// Without root, these tests are skipped, so nothing is built for them.
    needs_root: bool,
    needs: &'static [Need],
    /// The full test names, without the name of the test binary.
    tests: &'static [&'static str],
}

const fn part(
    name: &'static str,
    level: Level,
    needs: &'static [Need],
    tests: &'static [&'static str],
) -> Part {
    Part {
        name,
        level,
        needs_root: false,
        needs,
        tests,
    }
}

impl Part {
    const fn with_root(self) -> Self {
        Self {
            needs_root: true,
            ..self
        }
    }
}

const fn guest(linux: Linux) -> Need {
    Need::Setup(Extra::Guest(linux))
}

const PARTS: &[Part] = &[
    part(
        "kernels",
        Level::Gate,
        &[guest(LINUX_6_1)],
        &["kernels::programs_load_on_6_1"],
    ),
    part(
        "kernels",
        Level::Gate,
        &[guest(LINUX_6_12)],
        &["kernels::programs_load_on_6_12"],
    ),
    part(
        "kernels",
        Level::Full,
        &[guest(LINUX_6_1)],
        &[
            "kernels::packets_pass_on_6_1",
            "kernels::rules_for_dns_work_on_6_1",
            "kernels::rules_for_requests_work_on_6_1",
            "kernels::host_policies_work_on_6_1",
            "kernels::wireguard_bonds_and_vlans_are_uplinks_on_6_1",
            "kernels::encryption_works_on_6_1",
            "kernels::geneve_works_on_6_1",
            "kernels::second_tries_work_on_6_1",
            "kernels::xdp_and_pacing_work_on_6_1",
            "kernels::the_check_names_what_a_node_lacks_on_6_1",
        ],
    ),
    part(
        "kernels",
        Level::Full,
        &[guest(LINUX_6_12)],
        &[
            "kernels::packets_pass_on_6_12",
            "kernels::rules_for_requests_work_on_6_12",
            "kernels::encryption_works_on_6_12",
            "kernels::geneve_works_on_6_12",
            "kernels::xdp_and_pacing_work_on_6_12",
        ],
    ),
    part(
        "kernels",
        Level::Full,
        &[guest(LINUX_6_18)],
        &["kernels::programs_load_on_6_18"],
    ),
    part(
        "kernels",
        Level::Full,
        &[guest(LINUX_7_3)],
        &["kernels::programs_load_on_7_3"],
    ),
    part(
        "kernels",
        Level::Full,
        &[guest(LINUX_5_10)],
        &["kernels::the_agent_explains_a_rejection_on_5_10"],
    ),
    part(
        "guest",
        Level::Guest,
        &[],
        &[
            "datapath::settings::the_verifier_accepts_all_programs",
            "edge::guest::virtio_net_has_xdp_and_pods_are_paced",
            "encryption::geneve_replaces_vxlan_with_and_without_encryption",
            "kernels::guest::connected_clusters_pass_packets",
            "layer7::a_request_passes_both_proxies",
            "uplinks::wireguard_bonds_and_vlans_are_served_and_protected",
        ],
    ),
    part(
        "package",
        Level::Gate,
        &[Need::Package],
        &["installation::the_units_of_the_package_start"],
    )
    .with_root(),
    part(
        "kubernetes",
        Level::Full,
        &[
            Need::Setup(Extra::Kubernetes),
            Need::Setup(Extra::Programs(&GATEWAY_TESTS)),
        ],
        &["pods_have_the_network_that_kubernetes_defines"],
    )
    .with_root(),
    part(
        "kubernetes",
        Level::Full,
        &[Need::Setup(Extra::Kubernetes)],
        &["proxies::kube_proxy_follows_the_model"],
    )
    .with_root(),
    part(
        "kubernetes",
        Level::Full,
        &[Need::Setup(Extra::Kubernetes), Need::Image],
        &["the_tour_of_kubernetes_works"],
    )
    .with_root(),
    part(
        "kubernetes",
        Level::Full,
        &[
            Need::Setup(Extra::Kubernetes),
            Need::Setup(Extra::Programs(&HELM)),
            Need::Image,
        ],
        &[
            "nodes_are_replaced_without_a_command",
            "a_running_cluster_is_migrated",
            "landbridge_runs_behind_ptp",
            "the_values_of_the_chart_take_effect",
        ],
    )
    .with_root(),
    part(
        "hubble",
        Level::Full,
        &[Need::Setup(Extra::Programs(&HUBBLE))],
        &[
            "dns_policies::hubble_shows_queries_and_names",
            "encryption::hubble_tells_encrypted_flows_from_plain_ones",
            "flow_relay::connected_clusters_read_flows_only_if_they_may",
            "flow_relay::hubble_reads_the_flows_of_all_nodes_from_the_apiserver",
            "hubble::hubble_relay_reads_the_flows_of_all_nodes",
            "hubble::the_command_line_of_hubble_shows_flows",
            "layer7::peers::hubble_shows_requests",
        ],
    )
    .with_root(),
    part(
        "dns",
        Level::Full,
        &[],
        &[
            "dns_policies::connections_outlive_their_address_but_not_their_rule",
            "dns_policies::floods_and_a_missing_proxy_allow_nothing_more",
            "dns_policies::no_query_is_lost_while_agent_and_proxy_restart",
            "dns_policies::real_resolvers_get_past_denied_search_domains",
            "dns_policies::what_users_of_cilium_have_reported_works",
        ],
    )
    .with_root(),
    part(
        "layer7",
        Level::Full,
        &[Need::Setup(Extra::Layer7)],
        &[
            "layer7::balancing::a_response_before_the_end_of_an_upload_arrives",
            "layer7::balancing::failing_backends_cost_no_request",
            "layer7::balancing::keep_alive_clients_leave_a_drained_and_a_dead_cluster",
            "layer7::balancing::policies_and_other_protocols_work_as_before",
            "layer7::crashes::an_agent_replaces_hanging_programs_that_it_has_not_started",
            "layer7::crashes::status_counts_crashes_but_not_upgrades_and_clean_stops",
            "layer7::crashes::the_address_of_a_gateway_leaves_a_node_without_agent_and_proxy",
            "layer7::gateway::a_gateway_outlives_agent_proxy_and_a_cluster",
            "layer7::gateway::a_loop_between_gateways_ends_and_spares_the_proxy",
            "layer7::gateway::policies_see_the_identity_of_a_gateway",
            "layer7::gateway::the_only_udp_client_leaves_a_hanging_backend",
            "layer7::gateway::tls_tcp_and_udp_follow_their_routes",
            "layer7::gateway::udp_sessions_survive_an_upgrade_of_the_proxy",
            "layer7::peers::curl_and_grpc_work_across_clusters",
            "layer7::peers::envoy_has_the_same_verdicts",
            "layer7::peers::three_clients_of_kafka_work_across_clusters",
            "layer7::trouble::a_late_answer_to_the_first_try_does_not_disturb_the_winner",
            "layer7::trouble::audit_mode_and_open_ports_only_report",
            "layer7::trouble::bad_clients_hurt_no_others",
            "layer7::trouble::every_way_to_a_pod_passes_its_rules",
            "layer7::trouble::idle_connections_follow_the_identity_of_their_remote_peer",
            "layer7::trouble::no_request_fails_while_agent_and_proxy_are_replaced",
            "layer7::trouble::the_first_rule_of_a_client_ends_its_open_connections",
        ],
    )
    .with_root(),
    part(
        "interop",
        Level::Full,
        &[Need::Setup(Extra::Programs(&INTEROP))],
        &[
            "layer7::interop::grpc_interop_tests_pass_through_the_proxy",
            "layer7::interop::h2spec_passes_through_the_proxy",
        ],
    )
    .with_root(),
    part(
        "mtls",
        Level::Full,
        &[Need::Setup(Extra::Programs(&SPIFFE))],
        &[
            "layer7::mtls::connections_outlive_agents_apiservers_and_rules_but_not_the_trust",
            "layer7::mtls::every_way_to_a_pod_has_mtls_or_is_dropped",
            "layer7::mtls::go_spiffe_is_accepted_only_with_the_certificate_of_its_pod",
        ],
    )
    .with_root(),
    part(
        "encryption",
        Level::Full,
        &[],
        &[
            "encryption::a_cluster_in_a_basement_calls_one_that_can_be_reached",
            "encryption::a_key_waits_for_nodes_that_cannot_learn_it",
            "encryption::a_switch_looks_at_the_paths_and_agents_of_now",
            "encryption::direct_routing_gets_a_tunnel_for_encrypted_nodes",
            "encryption::nodes_in_two_clouds_meet_at_their_public_addresses",
            "encryption::nodes_without_ipv4_encrypt",
            "encryption::the_kernel_and_the_library_work_with_each_other",
            "encryption::ways::every_way_is_encrypted_whatever_happens_to_a_node",
        ],
    )
    .with_root(),
    part(
        "edge",
        Level::Full,
        &[],
        &[
            "edge::a_prefilter_holds_a_million_prefixes",
            "edge::direct_return_needs_the_consent_of_both_clusters_and_of_the_network",
            "edge::direct_return_works_with_direct_routing",
            "edge::direct_return_works_with_tunnels",
        ],
    )
    .with_root(),
    part(
        "ejections",
        Level::Full,
        &[],
        &[
            "datapath::ejections::external_clients_are_counted_and_ejected_by_their_address",
            "datapath::ejections::udp_flows_leave_an_ejected_backend_with_direct_routing",
            "datapath::ejections::udp_flows_leave_an_ejected_backend_with_tunnels",
        ],
    )
    .with_root(),
    part(
        "outages",
        Level::Full,
        &[],
        &[
            "outages::a_drain_succeeds_only_if_all_clients_have_left",
            "outages::status_agrees_with_clients_in_each_outage",
            "outages::status_agrees_with_clients_while_backends_refuse",
        ],
    ),
    part(
        "prometheus",
        Level::Full,
        &[Need::Setup(Extra::Programs(&PROMETHEUS))],
        &["monitoring::alerts_fire_when_a_cluster_dies_and_all_panels_have_data"],
    )
    .with_root(),
    part(
        "helm",
        Level::Full,
        &[Need::Setup(Extra::Programs(&HELM))],
        &["install::helm_renders_the_same_objects"],
    ),
    part(
        "browser",
        Level::Full,
        &[Need::Setup(Extra::Browser)],
        &[
            "ui::the_map_shows_the_demo_in_a_browser",
            "ui::the_page_works_with_made_up_data",
        ],
    ),
    // Each takes a minute or more. The gate has smaller tests of the same code.
    part(
        "large",
        Level::Full,
        &[],
        &[
            "apply::repeating_an_interrupted_command_keeps_the_encryption",
            "certificates::an_agent_renews_its_certificate_before_it_expires",
            "control_plane::no_request_fails_while_the_control_plane_fails",
            "datapath::takeover::a_new_process_completes_an_interrupted_start",
            "drain::a_cluster_that_is_down_can_be_drained_by_the_others",
            "etcdctl::perf::check_perf_succeeds_and_deletes_its_keys",
            "etcdctl::system_etcdctl_prints_the_same_as_for_etcd",
            "etcdctl::system_etcdctl_prints_the_same_for_three_members",
            "every_contender_is_measured",
            "external_etcd::a_cluster_with_an_external_etcd_connects_fails_over_and_loses_members",
            "ipv6_clusters::a_dual_stack_cluster_can_be_connected_to_one_without_ipv4",
            "two_clusters::a_cluster_without_an_apiserver_still_serves_one_that_has_lost_its_store",
            "two_clusters::a_drained_cluster_gets_no_new_connections_and_no_request_fails",
            "two_clusters::clusters_behind_another_cni_have_services_and_policies",
            "two_clusters::clusters_can_be_disconnected_and_connected_again",
            "two_clusters::no_request_fails_while_a_cluster_rebuilds_its_store",
        ],
    ),
    // These tests check that other tests find planted bugs.
    part(
        "mutations",
        Level::Full,
        &[],
        &[
            "datapath::injected_faults::the_tests_find_every_injected_bug",
            "engine::simulation::planted_bugs_are_detected",
            "planted::a_lease_that_expires_early_is_detected",
            "planted::a_stale_read_on_a_deposed_leader_is_detected",
        ],
    ),
];

/// The options of `cargo xtask test` that select tests.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Selection<'a> {
    /// Parts of the names of tests, or names of parts. Without any, all tests of the level.
    pub(super) filters: &'a [String],
    pub(super) is_full: bool,
    pub(super) kernel: Option<Linux>,
}

impl Selection<'_> {
    /// Returns the selected tests as a filterset of nextest.
    pub(super) fn filterset(self) -> String {
        let exactly = |(_, test): (&Part, &str)| format!("test(={test})");
        let any_of = |sets: Vec<String>| {
            if sets.is_empty() {
                "none()".to_owned()
            } else {
                sets.join(" | ")
            }
        };
        let ordinary = match (self.filters, self.kernel) {
            ([], None) => vec!["all()".to_owned()],
            (filters, _) => filters
                .iter()
                .map(|filter| format!("test(~{})", escaped(filter)))
                .collect(),
        };
        let listed = listed().map(exactly).collect();
        let selected = self.selected().map(exactly).collect();

        format!(
            "(({}) - ({})) | {}",
            any_of(ordinary),
            any_of(listed),
            any_of(selected)
        )
    }

    /// Returns what the selected tests need, each thing once.
    pub(super) fn needs(self, is_root: bool) -> Vec<Need> {
        let parts = self
            .selected()
            .map(|(part, _)| part)
            .filter(|part| is_root || !part.needs_root);
        let mut needs = vec![Need::Setup(Extra::Tests)];
        for need in self
            .kernel
            .map(guest)
            .iter()
            .chain(parts.flat_map(|part| part.needs))
        {
            if !needs.contains(need) {
                needs.push(*need);
            }
        }
        needs
    }

    /// The selected tests of the table.
    pub(super) fn listed_tests(self) -> impl Iterator<Item = &'static str> {
        self.selected().map(|(_, test)| test)
    }

    /// Returns a line about the tests that match the filters, and that only `--full` would run.
    pub(super) fn left_to_full(self) -> Option<String> {
        let left =
            listed().filter(|&(part, test)| part.level == Level::Full && self.matches(part, test));
        let mut names: Vec<&str> = left.map(|(part, _)| part.name).collect();
        let count = names.len();
        names.dedup();
        let is_gate = !self.is_full && self.kernel.is_none();
        (is_gate && count > 0).then(|| format!("--full runs {count} more: {}", names.join(", ")))
    }

    fn selected(self) -> impl Iterator<Item = (&'static Part, &'static str)> {
        let runs = move |level| match level {
            Level::Gate => self.kernel.is_none(),
            Level::Full => self.kernel.is_none() && self.is_full,
            Level::Guest => self.kernel.is_some(),
        };
        listed().filter(move |&(part, test)| runs(part.level) && self.matches(part, test))
    }

    fn matches(self, part: &Part, test: &str) -> bool {
        self.filters.is_empty()
            || self
                .filters
                .iter()
                .any(|filter| test.contains(filter) || filter == part.name)
    }
}

fn listed() -> impl Iterator<Item = (&'static Part, &'static str)> {
    PARTS
        .iter()
        .flat_map(|part| part.tests.iter().map(move |test| (part, *test)))
}

/// Escapes the characters that would end an argument in a filterset.
fn escaped(word: &str) -> String {
    word.replace('\\', r"\\")
        .replace(')', r"\)")
        .replace(',', r"\,")
}

#[cfg(test)]
mod tests {
    use super::*;

    const TESTS: Need = Need::Setup(Extra::Tests);

    fn needs(filters: &[&str], is_full: bool, is_root: bool) -> Vec<Need> {
        let filters: Vec<String> = filters.iter().map(|&filter| filter.to_owned()).collect();
        Selection {
            filters: &filters,
            is_full,
            kernel: None,
        }
        .needs(is_root)
    }

    #[test]
    fn the_gate_needs_two_kernels_and_no_go_program() {
        assert_eq!(
            needs(&[], false, true),
            [TESTS, guest(LINUX_6_1), guest(LINUX_6_12), Need::Package]
        );
    }

    #[test]
    fn a_filter_needs_only_what_its_tests_need() {
        assert_eq!(needs(&["failover"], true, true), [TESTS]);
        assert_eq!(needs(&["hubble"], false, true), [TESTS]);
        assert_eq!(
            needs(&["prometheus"], true, true),
            [TESTS, Need::Setup(Extra::Programs(&PROMETHEUS))]
        );
        assert_eq!(needs(&["on_7_3"], true, true), [TESTS, guest(LINUX_7_3)]);
    }

    #[test]
    fn nothing_is_built_for_tests_that_lack_root() {
        assert_eq!(
            needs(&["kubernetes", "hubble", "helm"], true, false),
            [TESTS, Need::Setup(Extra::Programs(&HELM))]
        );
    }

    #[test]
    fn a_virtual_machine_starts_no_other_one() {
        let filters = ["kernels".to_owned()];
        let selection = Selection {
            filters: &filters,
            is_full: true,
            kernel: Some(LINUX_6_1),
        };
        assert_eq!(
            selection.listed_tests().collect::<Vec<_>>(),
            ["kernels::guest::connected_clusters_pass_packets"]
        );
        assert_eq!(selection.needs(true), [TESTS, guest(LINUX_6_1)]);
    }

    #[test]
    fn the_gate_names_the_matching_tests_that_it_leaves_out() {
        let filters = ["helm".to_owned(), "browser".to_owned()];
        let gate = Selection {
            filters: &filters,
            ..Selection::default()
        };
        assert_eq!(
            gate.left_to_full().unwrap(),
            "--full runs 3 more: helm, browser"
        );
        assert!(
            gate.filterset()
                .starts_with("((test(~helm) | test(~browser)) - (test(=")
                && gate.filterset().ends_with("| none()")
        );
        assert_eq!(
            Selection {
                is_full: true,
                ..gate
            }
            .left_to_full(),
            None
        );
    }
}
