//! Addresses of load balancers, over any history of a cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use landbridge_objects::addresses::ClusterCidrs;
use landbridge_objects::control_plane::{
    AssignedIps, LoadBalancerIps, Released, assign_load_balancer_ips,
};
use landbridge_objects::load_balancer_pool::{AddressPools, LoadBalancerPool};
use landbridge_objects::{ClusterIps, LoadBalancer, Objects, RequestedAddress, Service};
use proptest::prelude::*;

use super::control_plane::{services, with_address};

fn pool() -> LoadBalancerPool {
    let ranges =
        ["192.0.2.1-192.0.2.4", "2001:db8::1-2001:db8::3"].map(|range| range.parse().unwrap());
    LoadBalancerPool {
        ranges: ranges.into(),
        is_default: true,
    }
}

fn service(name: &str, families: [bool; 2], requested: Option<u8>) -> Service {
    let cluster_ips = ClusterIps {
        ipv4: if families[0] {
            RequestedAddress::Given(Ipv4Addr::new(10, 96, 0, 1))
        } else {
            RequestedAddress::None
        },
        ipv6: if families[1] {
            RequestedAddress::Given(Ipv6Addr::LOCALHOST)
        } else {
            RequestedAddress::None
        },
        has_default_family: false,
    };
    let requested = requested
        .map(|last| IpAddr::from([192, 0, 2, last]))
        .into_iter()
        .collect();
    let load_balancer = LoadBalancer {
        is_needed: true,
        requested,
        ..LoadBalancer::default()
    };
    Service {
        load_balancer: Some(Box::new(load_balancer)),
        ..with_address(name, cluster_ips)
    }
}

fn pools(settings: LoadBalancerPool, objects: &Objects) -> AddressPools {
    let cidrs = ClusterCidrs {
        load_balancers: settings,
        ..ClusterCidrs::default()
    };
    AddressPools::new(&cidrs, objects)
}

fn assign(objects: &Objects, earlier: &LoadBalancerIps) -> AssignedIps {
    let pools = pools(pool(), objects);
    assign_load_balancer_ips(objects, earlier, &mut Released::default(), &pools)
}

fn any_services() -> impl Strategy<Value = Objects> {
    let families = prop::sample::select(vec![[true, false], [false, true], [true, true]]);
    let declared = prop::collection::btree_map(
        0_u8..8,
        (families, prop::option::weighted(0.3, 0_u8..6)),
        0..8,
    );
    declared.prop_map(|declared| {
        services(
            declared
                .into_iter()
                .map(|(name, (families, request))| service(&format!("s{name}"), families, request)),
        )
    })
}

proptest! {
    /// Each service has the addresses that it asks for, or a problem. No two services share one, and none loses its own without need.
    #[test]
    fn addresses_are_unique_and_stable(history in prop::collection::vec(any_services(), 1..6)) {
        let mut earlier = LoadBalancerIps::new();
        for objects in history {
            let assigned = assign(&objects, &earlier);
            let all: Vec<_> = assigned.ips.values().flatten().collect();
            prop_assert_eq!(all.iter().collect::<BTreeSet<_>>().len(), all.len());
            prop_assert!(all.iter().all(|address| pools(pool(), &objects).contains(**address)));
            for (name, service) in &objects.services {
                let own = assigned.ips.get(name).cloned().unwrap_or_default();
                let requested = &service.load_balancer.as_ref().unwrap().requested;
                let of_families = service.cluster_ips.given().filter(|ip| own.iter().any(|own| own.is_ipv4() == ip.is_ipv4()));
                prop_assert_eq!(of_families.count(), own.len(), "at most one for each family of the service");
                let has_all = own.len() == service.cluster_ips.given().count();
                prop_assert_eq!(has_all, !assigned.problems.contains_key(name), "{} {:?}", name, assigned);
                for kept in earlier.get(name).into_iter().flatten() {
                    let wants_it = service.cluster_ips.has_family_of(kept)
                        && requested.iter().all(|other| other == kept || other.is_ipv4() != kept.is_ipv4());
                    prop_assert!(!wants_it || own.contains(kept), "{} lost {}", name, kept);
                }
            }
            prop_assert_eq!(&assign(&objects, &assigned.ips), &assigned, "a second run changes nothing");
            earlier = assigned.ips;
        }
    }
}

#[test]
fn services_of_other_load_balancers_get_nothing() {
    let with = |name: &str, change: fn(&mut LoadBalancer)| {
        let mut service = service(name, [true, false], None);
        change(service.load_balancer.as_mut().unwrap());
        service
    };
    let declared = || {
        services([
            with("foreign", |found| found.is_foreign = true),
            with("metallb", |found| {
                found.class = Some("metallb.io/metallb".to_owned());
            }),
            with("ours", |found| {
                found.class = Some("landbridge.io/l2-announcer".to_owned());
            }),
            with("without-class", |_| ()),
        ])
    };
    let names = |is_default| {
        let pool = LoadBalancerPool {
            is_default,
            ..pool()
        };
        let assigned = assign_load_balancer_ips(
            &declared(),
            &BTreeMap::new(),
            &mut Released::default(),
            &pools(pool, &declared()),
        );
        assigned
            .ips
            .keys()
            .map(|name| name.name.to_string())
            .collect::<Vec<_>>()
    };
    assert_eq!(names(true), ["ours", "without-class"]);
    assert_eq!(names(false), ["ours"]);
    let none = LoadBalancerPool {
        ranges: Vec::new(),
        is_default: true,
    };
    assert_eq!(
        assign_load_balancer_ips(
            &declared(),
            &BTreeMap::new(),
            &mut Released::default(),
            &pools(none, &declared())
        ),
        AssignedIps::default()
    );
}
