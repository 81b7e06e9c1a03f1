//! Messages as Hubble's clients print them.

use std::sync::Arc;

use landbridge_agent_mesh::{PolicyExplanation, PolicyName};
use landbridge_bpf_maps::Reason;
use landbridge_kvstore_schema::{ClusterName, ObjectName};

use super::*;
use crate::flows::flow::tests::sample_flow;

fn node() -> NodeRef {
    NodeRef {
        cluster: ClusterName::new("a").unwrap(),
        node: ObjectName::new("a1").unwrap(),
    }
}

#[test]
fn a_drop_has_its_reason_and_the_policies() {
    let policy = PolicyName {
        kind: "NetworkPolicy",
        namespace: Some("shop".into()),
        name: "deny".into(),
        rule: 1,
    };
    let answer = PolicyExplanation {
        policies: vec![policy],
        ..PolicyExplanation::default()
    };
    let mut flow = Flow {
        verdict: Verdict::Dropped,
        drop_reason: Some(Reason::POLICY_DENIED),
        ..sample_flow(EventKind::Drop)
    };
    if let FlowDetails::Packet(packet) = &mut flow.details {
        (packet.policy, packet.is_reply) = (Some(Arc::new(answer)), None);
    }
    let found = message(&flow, &node());
    assert_eq!(
        found.event_type,
        Some(EventType {
            r#type: 1,
            sub_type: 133
        })
    );
    assert_eq!(
        (found.drop_reason, found.drop_reason_desc, found.is_reply),
        (133, 133, Some(false))
    );
    assert_eq!(
        (&*found.node_name, &*found.summary),
        ("a/a1", "TCP Flags: SYN, ACK")
    );
    assert_eq!(found.egress_denied_by[0].name, "deny");
    let source = found.source.unwrap();
    assert_eq!(
        (&*source.cluster_name, &*source.namespace, &*source.pod_name),
        ("a", "shop", "web-1")
    );
    assert_eq!(source.workloads[0].name, "web");
}

#[test]
fn the_uuid_is_stable_and_differs_between_flows() {
    let (trace, drop) = (sample_flow(EventKind::Trace), sample_flow(EventKind::Drop));
    assert_eq!(uuid(&trace), uuid(&trace.clone()));
    assert_ne!(uuid(&trace), uuid(&drop));
    let parts: Vec<usize> = uuid(&trace).split('-').map(str::len).collect();
    assert_eq!(parts, [8, 4, 4, 4, 12]);
}
