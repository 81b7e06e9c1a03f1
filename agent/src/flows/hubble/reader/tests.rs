//! Which flows a client gets.

use std::time::Duration;

use landbridge_agent_mesh::NodeRef;
use landbridge_bpf_maps::EventKind;
use landbridge_kvstore_schema::{ClusterName, Labels, ObjectName};
use tokio::time::timeout;

use super::*;
use crate::flows::flow::tests::sample_flow;
use crate::flows::ring::FLOW_BYTES;

/// Time of a flow: that many seconds after 1970.
fn at(seconds: u64) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_secs(seconds)
}

fn flow(seconds: u64) -> Arc<Flow> {
    Arc::new(Flow {
        time: at(seconds),
        ..sample_flow(EventKind::Trace)
    })
}

/// A ring with room for 1000 flows that got one flow each second.
fn ring(seconds: u64) -> watch::Sender<FlowRing> {
    let mut ring = FlowRing::new(1000 * FLOW_BYTES);
    (0..seconds).for_each(|second| ring.push(flow(second)));
    watch::channel(ring).0
}

fn selection(amount: Amount) -> Selection {
    let node = NodeRef {
        cluster: ClusterName::new("a").unwrap(),
        node: ObjectName::new("a1").unwrap(),
    };
    let filters = Filters::parse(&[], &[], &node, &Labels::default(), false).unwrap();
    Selection {
        filters,
        since: None,
        until: None,
        amount,
        follow: false,
    }
}

/// Returns the seconds of flows, and the negative number of missed ones.
fn seen(item: &Item) -> i64 {
    match item {
        Item::Flow(flow) => flow
            .time
            .duration_since(SystemTime::UNIX_EPOCH)
            .unwrap()
            .as_secs()
            .try_into()
            .unwrap(),
        Item::Lost(lost) => lost.count.try_into().unwrap(),
        Item::Missed(count) => -i64::try_from(*count).unwrap(),
    }
}

async fn read(ring: &watch::Sender<FlowRing>, selection: Selection) -> Vec<i64> {
    let mut reader = FlowReader::new(ring.subscribe(), selection).await;
    let mut items = Vec::new();
    while let Some(item) = reader.next().await {
        items.push(seen(&item));
    }
    items
}

#[tokio::test]
async fn a_client_gets_the_first_or_last_flows_of_a_time() {
    let ring = ring(900);
    for (amount, since, until, expected) in [
        (Amount::Last(3), None, None, 897..900),
        (Amount::First(3), None, None, 0..3),
        (Amount::Last(u64::MAX), None, None, 0..900),
        (Amount::All, Some(890), None, 890..900),
        (Amount::All, Some(400), Some(404), 400..405),
        (Amount::Last(2), Some(400), Some(404), 403..405),
        (Amount::First(2), Some(400), Some(404), 400..402),
        (Amount::None, None, None, 0..0),
    ] {
        let selection = Selection {
            since: since.map(at),
            until: until.map(at),
            ..selection(amount)
        };
        assert_eq!(
            read(&ring, selection).await,
            expected.collect::<Vec<_>>(),
            "{amount:?}"
        );
    }
}

#[tokio::test]
async fn overwritten_flows_are_reported() {
    let ring = ring(1500);
    let flows = read(
        &ring,
        Selection {
            since: Some(at(60)),
            ..selection(Amount::All)
        },
    )
    .await;
    assert_eq!(flows[..2], [-440, 500]);
    let last = |number| {
        read(
            &ring,
            Selection {
                since: Some(at(60)),
                ..selection(Amount::Last(number))
            },
        )
    };
    assert_eq!(last(1001).await[..2], [-440, 500]);
    // No flow is missing.
    assert_eq!(last(1).await, [1499]);
    assert_eq!(read(&ring, selection(Amount::Last(2))).await, [1498, 1499]);
}

#[tokio::test]
async fn a_follower_gets_new_flows_and_the_number_of_missed_ones() {
    let ring = ring(10);
    let follow = |amount| Selection {
        follow: true,
        ..selection(amount)
    };
    let mut slow = FlowReader::new(ring.subscribe(), follow(Amount::Last(1))).await;
    let mut fast = FlowReader::new(ring.subscribe(), follow(Amount::None)).await;
    assert_eq!(seen(&slow.next().await.unwrap()), 9);
    assert!(
        timeout(Duration::from_millis(1), fast.next())
            .await
            .is_err()
    );
    ring.send_modify(|ring| ring.push(flow(10)));
    assert_eq!(seen(&fast.next().await.unwrap()), 10);
    ring.send_modify(|ring| {
        (11..1511).for_each(|second| ring.push(flow(second)));
        ring.push_lost(7, at(1511));
    });
    // 10 to 511 are gone.
    assert_eq!(
        [
            seen(&slow.next().await.unwrap()),
            seen(&slow.next().await.unwrap())
        ],
        [-502, 512]
    );
    assert_eq!(ring.borrow().missed.get(), 502);
    let rest = std::iter::repeat_n((), 999);
    let mut last = 0;
    for () in rest {
        last = seen(&slow.next().await.unwrap());
    }
    assert_eq!(last, 7);
    drop(ring);
    assert!(
        slow.next().await.is_none(),
        "the stream ends with the agent"
    );
}
