//! Mutation test: injects bugs into the programs, and expects that the tests find each of them.

use std::net::Ipv4Addr;

use landbridge_bpf_loader::Build;
use landbridge_bpf_loader::maps::{Backend, InjectedFault, ServiceKey, ServiceSettings};
use landbridge_lab::requirement::{Requirement, met};

use super::connections::cached_flows_follow_the_policy;
use super::fixture::{address, one_node, open_datapath};
use super::fuzz::{self, Plan};
use super::packet_services::crafted::packets_reach_the_current_backend;
use super::packets::TCP;
use super::services::{named_server, run_client};

/// Enough to trigger each bug hundreds of times.
const PACKETS: u64 = 20_000;

/// A check of the datapath. Returns what is wrong with a build.
type Check = fn(Build) -> Result<(), String>;

fn packets_match_the_model(build: Build) -> Result<(), String> {
    let programs = &["from_pod", "to_pod", "from_overlay"];
    let plan = Plan {
        build,
        programs,
        is_direct: false,
        seed: 7,
        packets: PACKETS,
    };
    fuzz::run(&plan).map(drop)
}

fn sockets_reach_the_current_backend_and_see_the_service(build: Build) -> Result<(), String> {
    let (_lab, host) = one_node("faults");
    let mut datapath = open_datapath(&host, build);
    let service = Ipv4Addr::new(10, 96, 0, 9);
    let key = ServiceKey {
        address: address(service),
        port: [0, 80],
        protocol: TCP,
        scope: 0,
    };
    let local = Ipv4Addr::LOCALHOST;
    for name in ["first", "second"] {
        let port = named_server(&host, local, name).to_be_bytes();
        let backend = Backend {
            address: address(local),
            port,
            cluster: 1,
            ..Backend::default()
        };
        datapath
            .services()
            .set(key, ServiceSettings::default(), &[backend])
            .unwrap();
        let (answer, right) = (
            run_client(&host, &format!("connect {service}:80")),
            format!("{service}:80 says {name}"),
        );
        if answer != right {
            return Err(format!("{answer:?} is not {right:?}"));
        }
    }
    Ok(())
}

mod full {
    use super::*;

    #[test]
    fn the_tests_find_every_injected_bug() {
        if !met(&[Requirement::Namespaces, Requirement::Ebpf]) {
            return;
        }
        let (packets, sockets, flow_cache): (Check, Check, Check) = (
            packets_match_the_model,
            sockets_reach_the_current_backend_and_see_the_service,
            cached_flows_follow_the_policy,
        );
        let services: Check = packets_reach_the_current_backend;
        for check in [packets, sockets, services, flow_cache] {
            assert_eq!(check(Build::Trial(None)), Ok(()), "without a bug");
        }
        for bug in InjectedFault::BUGS {
            let checks = match bug {
                InjectedFault::WrongReverseEntry | InjectedFault::StaleBackend => {
                    vec![sockets, services]
                }
                InjectedFault::StaleFlowCache => vec![flow_cache],
                _ => vec![packets],
            };
            for check in checks {
                let difference =
                    check(Build::Trial(Some(bug))).expect_err("no test found the injected bug");
                println!(
                    "{bug:?} was found: {}",
                    difference.lines().next().unwrap_or_default()
                );
            }
        }
    }
}
