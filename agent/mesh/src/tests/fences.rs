//! Which nodes are kept away from a pod with a reused address.

use landbridge_kvstore_schema::{Confirmations, LandbridgeRecord as _};

use super::fixture::*;
use crate::{MapContents, Problem};

const REQUIRED: u64 = 10;

#[test]
fn nodes_that_have_not_confirmed_the_epoch_are_stale() {
    for (reader, epoch, stalled, underlay, is_stale) in [
        ("b", 10, None, "172.30.2.1", false),
        ("b", 9, None, "172.30.2.1", true),
        ("b", 11, Some(("b1", 9)), "172.30.2.1", true),
        ("b", 11, Some(("b1", 10)), "172.30.2.1", false),
        ("a", 11, Some(("a2", 9)), "172.30.1.2", true),
        // This node knows, and a removed node sends nothing.
        ("a", 11, Some(("a1", 9)), "172.30.1.1", false),
        ("b", 11, Some(("gone", 9)), "172.30.2.1", false),
    ] {
        let stalled = stalled
            .into_iter()
            .map(|(node, epoch)| (object(node), epoch))
            .collect();
        let confirmations = Confirmations { epoch, stalled };
        let record = (
            Confirmations::copy_key(&cluster(reader)).to_string(),
            confirmations.encode(),
        );
        let mut mesh = mesh_with_nodes([record.clone()]);

        let pod = endpoint("aaa/spy", 1);
        mesh.set_required_epochs([(pod.interface, REQUIRED)].into());
        mesh.set_endpoints([(ip("10.1.1.3"), pod)].into());
        mesh.pass(&MapContents::default());

        let fences = mesh.fences();
        let is_reported = mesh
            .problems()
            .iter()
            .any(|problem| matches!(problem, Problem::ReusedAddress { .. }));
        assert_eq!(
            fences.stale_nodes.contains_key(&address(underlay)),
            is_stale,
            "{confirmations:?}"
        );
        assert_eq!(
            fences.pods.len(),
            usize::from(is_stale),
            "{confirmations:?}"
        );
        assert_eq!(is_reported, is_stale, "{confirmations:?}");

        delete(&mut mesh, &record);
        assert_eq!(mesh.fences(), fences, "a rebuilt store confirms nothing");
    }
}
