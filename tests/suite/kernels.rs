//! The datapath on the kernels that users run. Each test boots one of Debian's kernels, and runs a test of this binary there.

pub(crate) mod guest;

use std::env;
use std::path::Path;

use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{GuestKernel, Programs};

const LOAD: &str = "datapath::settings::guest::the_verifier_accepts_all_programs";
const PACKETS: &str = "kernels::guest::connected_clusters_pass_packets";
const EDGE: &str = "edge::guest::virtio_net_has_xdp_and_pods_are_paced";
const ALIASES: &str = "any_network::guest::packets_pass_between_equal_addresses";
const ENCRYPTION: &str = "encryption::full::the_kernel_and_the_library_work_with_each_other";
const BORDERS: &str =
    "forwarding::a_cluster_that_only_dials_out_survives_the_loss_of_each_border_node";
const GENEVE: &str = "encryption::guest::geneve_replaces_vxlan_with_and_without_encryption";

/// Runs a shell script in a virtual machine, with `$0` set to `program`. Fails unless it succeeds.
fn assert_succeeds(series: &'static str, script: &str, program: &Path) {
    if met(&[Requirement::Guest(series)]) {
        let kernel = GuestKernel::find(series).unwrap();
        let code = kernel
            .run([
                "sh".as_ref(),
                "-c".as_ref(),
                script.as_ref(),
                program.as_os_str(),
            ])
            .unwrap();
        assert_eq!(
            code,
            0,
            "`{script}` failed on Linux {}: see its output above",
            kernel.release()
        );
    }
}

fn assert_passes(series: &'static str, test: &str) {
    // A test binary also succeeds if no test has this name.
    let script = format!(
        r#""$0" --list | grep -x '{test}: test' >/dev/null && "$0" --exact --nocapture {test}"#
    );
    assert_succeeds(series, &script, &env::current_exe().unwrap());
}

#[test]
fn programs_load_on_6_1() {
    assert_passes("6.1", LOAD);
}

#[test]
fn programs_load_on_6_12() {
    assert_passes("6.12", LOAD);
}

/// Both kernels have WireGuard. `modprobe` fails the test otherwise.
fn assert_passes_with_wireguard(series: &'static str, test: &str) {
    let script = format!(
        r#"/usr/sbin/modprobe wireguard && "$0" --list | grep -x '{test}: test' >/dev/null &&
        "$0" --exact --nocapture {test}"#
    );
    assert_succeeds(series, &script, &env::current_exe().unwrap());
}

mod full {
    use super::*;

    #[test]
    fn programs_load_on_6_18() {
        assert_passes("6.18", LOAD);
    }

    #[test]
    fn programs_load_on_7_3() {
        assert_passes("7.3", LOAD);
    }

    /// Talos has these settings. With the first, the JIT compiler replaces each constant by several
    /// instructions, which can put the target of a jump out of reach.
    #[test]
    fn programs_load_with_hardening_on_6_12() {
        let script = format!(
            r#"echo 2 >/proc/sys/net/core/bpf_jit_harden && echo 2 >/proc/sys/kernel/kptr_restrict &&
            "$0" --list | grep -x '{LOAD}: test' >/dev/null && "$0" --exact --nocapture {LOAD}"#
        );
        assert_succeeds("6.12", &script, &env::current_exe().unwrap());
    }

    #[test]
    fn packets_pass_on_6_1() {
        assert_passes("6.1", PACKETS);
    }

    #[test]
    fn packets_pass_on_6_12() {
        assert_passes("6.12", PACKETS);
    }

    #[test]
    fn aliases_work_on_6_1() {
        assert_passes("6.1", ALIASES);
    }

    #[test]
    fn aliases_work_on_6_12() {
        assert_passes("6.12", ALIASES);
    }

    #[test]
    fn geneve_works_on_6_1() {
        assert_passes("6.1", GENEVE);
    }

    #[test]
    fn geneve_works_on_6_12() {
        assert_passes("6.12", GENEVE);
    }

    #[test]
    fn xdp_and_pacing_work_on_6_1() {
        assert_passes("6.1", EDGE);
    }

    #[test]
    fn xdp_and_pacing_work_on_6_12() {
        assert_passes("6.12", EDGE);
    }

    #[test]
    fn connection_retries_work_on_6_1() {
        let script = r#""$0" --list | grep ^datapath::connection_retries >/dev/null && "$0" --test-threads 1 datapath::connection_retries"#;
        assert_succeeds("6.1", script, &env::current_exe().unwrap());
    }

    #[test]
    fn rules_for_dns_work_on_6_1() {
        assert_passes(
            "6.1",
            "dns_policies::a_pod_reaches_the_addresses_of_its_names_and_no_others",
        );
    }

    #[test]
    fn rules_for_requests_work_on_6_1() {
        assert_passes("6.1", "layer7::guest::a_request_passes_both_proxies");
    }

    #[test]
    fn rules_for_requests_work_on_6_12() {
        assert_passes("6.12", "layer7::guest::a_request_passes_both_proxies");
    }

    #[test]
    fn wireguard_bonds_and_vlans_are_uplinks_on_6_1() {
        assert_passes(
            "6.1",
            "uplinks::guest::wireguard_bonds_and_vlans_are_served_and_protected",
        );
    }

    #[test]
    fn host_policies_work_on_6_1() {
        assert_passes(
            "6.1",
            "host_policies::a_host_policy_protects_a_node_and_cannot_cut_it_off",
        );
    }

    #[test]
    fn encryption_works_on_6_1() {
        assert_passes_with_wireguard("6.1", ENCRYPTION);
    }

    #[test]
    fn encryption_works_on_6_12() {
        assert_passes_with_wireguard("6.12", ENCRYPTION);
    }

    #[test]
    fn border_nodes_work_on_6_1() {
        assert_passes_with_wireguard("6.1", BORDERS);
    }

    #[test]
    fn border_nodes_work_on_6_12() {
        assert_passes_with_wireguard("6.12", BORDERS);
    }

    /// Machines on which users of other eBPF programs have got misleading errors.
    #[test]
    fn the_check_names_what_a_node_lacks_on_6_1() {
        let script = r#"
        PATH=$PATH:/usr/sbin
        expect() {
            text=$1; shift
            "$@" "$0" --check --cluster a --cluster-id 1 --node a1 --kvstore-endpoint http://127.0.0.1:2379 >/run/log 2>&1
            grep -q "$text" /run/log || { echo "expected: $text"; cat /run/log; exit 1; }
        }
        mkdir -p /etc/modprobe.d && echo 'install vxlan /bin/false' >/etc/modprobe.d/test.conf
        echo 0 >/proc/sys/net/core/bpf_jit_enable
        expect 'install the module vxlan' env
        rm /etc/modprobe.d/test.conf
        expect 'sysctl net.core.bpf_jit_enable=1' env
        ! grep vxlan /run/log || exit 1
        expect 'no capability PERFMON' setpriv --bounding-set -sys_admin,-perfmon
        expect 'user namespace of the host' unshare --user --map-root-user
        [ ! -e /sys/class/net/lb_probe ]"#;
        assert_succeeds("6.1", script, &Programs::beside_this().unwrap().agent());
    }

    /// Linux 5.10 has no pointers as arguments of global functions.
    #[test]
    fn the_agent_explains_a_rejection_on_5_10() {
        let script = r#"
        for check in --check ""; do
            "$0" $check --cluster a --cluster-id 1 --node a1 --kvstore-endpoint http://127.0.0.1:2379 >/run/log 2>&1 && exit 1
            cat /run/log
            grep -Eq "verifier of Linux $(uname -r) rejects the BPF program [a-z0-9_]+: .{10,}; use Linux 6.1 .* issue tracker" /run/log || exit 1
        done
        [ -z "$(ls /sys/fs/bpf/landbridge)" ] && [ ! -e /sys/class/net/lb_vxlan ]"#;
        assert_succeeds("5.10", script, &Programs::beside_this().unwrap().agent());
    }
}
