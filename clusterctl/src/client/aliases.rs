//! Finds the addresses at which a cluster sees the pods and nodes of its peers.

use landbridge_api::admin::{AddressAlias, GetStatusResponse};
use landbridge_kvstore_schema::{Alias, Translation};

/// Returns how the cluster that reported `status` translates the addresses of `peer`. The
/// translation is empty if the peer has no aliases, or is not a peer.
pub(crate) fn translation(status: &GetStatusResponse, peer: &str) -> Translation {
    let parse =
        |alias: &AddressAlias| Alias::new(alias.real.parse().ok()?, alias.local.parse().ok()?).ok();

    let peer = status.peers.iter().find(|status| status.name == peer);
    let aliases = peer.iter().flat_map(|peer| &peer.aliases);
    Translation {
        aliases: aliases.filter_map(parse).collect(),
        ..Translation::default()
    }
}
