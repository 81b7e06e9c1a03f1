//! A service and its backends use different port names.

use landbridge_kvstore_schema::{Backend, ClusterService, Ports, ServicePort};

use super::*;

type Named<'a> = &'a [(&'static str, u16)];

fn tcp(ports: Named<'_>) -> Vec<Port> {
    ports
        .iter()
        .map(|(name, port)| (*name, Protocol::Tcp, *port))
        .collect()
}

fn service(ports: Named<'_>, backends: &[(&str, LocalBackend)]) -> LocalService {
    LocalService {
        ports: tcp(ports).into_iter().map(local_port).collect(),
        ..global(Affinity::None, backends)
    }
}

/// The ports of the backends of all frontends.
fn targets(mesh: &mut Mesh) -> Vec<u16> {
    let desired = mesh.desired();
    let backends = desired.services.values().flat_map(|spec| &spec.backends);
    backends
        .map(|backend| u16::from_be_bytes(backend.port))
        .collect()
}

#[test]
fn endpoints_of_this_cluster_need_the_same_name() {
    for (ours, theirs) in [("", "admin"), ("http", "")] {
        let backend = ready_backend(&tcp(&[(ours, 8080), (theirs, 9090)]));
        assert_eq!(
            targets(&mut with(
                &service(&[(ours, 80)], &[("10.1.1.9", backend)]),
                []
            )),
            [8080]
        );
    }
}

#[test]
fn other_ports_of_another_cluster_get_no_connections() {
    let merged = |ours: Named<'_>, theirs: Named<'_>| {
        let ports = |offset: u16| -> Ports {
            let port = |number: u16| ServicePort {
                protocol: Protocol::Tcp,
                port: port_number(number + offset),
            };
            theirs
                .iter()
                .map(|(name, number)| ((*name).to_owned(), port(*number)))
                .collect()
        };
        let frontends = [(ip("10.97.0.1"), ports(0))].into();
        let backends = [(
            ip("10.2.1.9"),
            Backend {
                ports: ports(8000),
                ..Backend::default()
            },
        )]
        .into();
        let remote = cluster_service(
            "b",
            &ClusterService {
                frontends,
                backends,
                ..empty("shop/cart")
            },
        );
        let mut mesh = with(&service(ours, &[]), [remote]);
        (targets(&mut mesh), mesh.problems().len())
    };
    let both = [("http", 80), ("admin", 81)];
    assert_eq!(merged(&[("", 80)], &both), (vec![8080], 0));
    assert_eq!(merged(&both, &[("", 80)]), (vec![8080], 0));
    assert_eq!(
        merged(&[("", 80)], &[("web", 82)]),
        (vec![8082], 0),
        "each has a single port"
    );
    assert_eq!(merged(&both, &[("", 82)]), (vec![], 1));
    assert_eq!(
        merged(&both, &[("http", 80), ("metrics", 82)]),
        (vec![8080], 1)
    );
}
