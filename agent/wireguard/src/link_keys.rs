//! Derives the keys of the forwarder's links from the WireGuard keys of the two neighbours.
//!
//! So links need no keys of their own to be published, rotated and revoked. The agent derives the
//! keys, because the forwarder reads datagrams from the internet and has no use for a private key.
//!
//! A node encrypts with its current key, for the newest key that it knows of its neighbour. It
//! decrypts with every combination of current and next keys. So a link keeps working while either
//! node, or both, switch to their next key.

use std::collections::BTreeMap;
use std::fmt;

use landbridge_agent_mesh::{ForwardingPlan, NodeRef};
use landbridge_kvstore_schema::{NodeKeys, PublicKey};
use ring::hmac;
use serde::{Deserialize, Serialize};

use crate::PrivateKey;

/// Separates these keys from WireGuard's own use of the same Diffie-Hellman result.
const CONTEXT: &str = "landbridge forwarder link v1";

/// A key for ChaCha20-Poly1305 in one direction of a link.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LinkKey(pub(crate) [u8; 32]);

impl fmt::Debug for LinkKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a link key")
    }
}

/// The keys for the control messages of one link.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct LinkKeys {
    pub(crate) neighbour: NodeRef,
    pub(crate) send: LinkKey,
    /// The keys of messages for the current WireGuard key of this node.
    pub(crate) receive: Vec<LinkKey>,
    /// The keys of messages for its next key. Such a message shows that the neighbour knows that key.
    pub(crate) receive_next: Vec<LinkKey>,
}

/// Derives link keys, and remembers them until one of the WireGuard keys changes.
#[derive(Default)]
pub struct LinkKeyCache {
    own_keys: Option<NodeKeys>,
    links: BTreeMap<NodeRef, (NodeKeys, Option<LinkKeys>)>,
}

impl LinkKeyCache {
    /// Returns the keys for the links in `plan`, given the private keys of this node.
    ///
    /// Node records briefly lack their keys after a store was rebuilt, so a neighbour without keys
    /// keeps those that it had. A neighbour with an unusable key is left out.
    pub fn keys_for(
        &mut self,
        plan: &ForwardingPlan,
        current: &PrivateKey,
        next: Option<&PrivateKey>,
    ) -> Vec<LinkKeys> {
        let own_keys = NodeKeys {
            current: current.public(),
            next: next.map(PrivateKey::public),
        };
        let has_same_own_keys = self.own_keys.replace(own_keys) == Some(own_keys);

        let mut known_links = std::mem::take(&mut self.links);
        for (neighbour, link) in plan.links() {
            let known = known_links.remove(&neighbour);
            let Some(public_keys) = link.keys.or(known.as_ref().map(|(keys, _)| *keys)) else {
                continue;
            };

            let link_keys = match known {
                Some((keys, link_keys)) if has_same_own_keys && keys == public_keys => link_keys,
                _ => derive(&plan.this_node, current, next, &neighbour, public_keys),
            };
            self.links.insert(neighbour, (public_keys, link_keys));
        }

        let links = self.links.values();
        links.filter_map(|(_, keys)| keys.clone()).collect()
    }
}

fn derive(
    this_node: &NodeRef,
    current: &PrivateKey,
    next: Option<&PrivateKey>,
    neighbour: &NodeRef,
    public_keys: NodeKeys,
) -> Option<LinkKeys> {
    let receive_keys = |own: &PrivateKey| -> Vec<LinkKey> {
        let keys = public_keys.all();
        keys.filter_map(|public| link_key(own, public, neighbour, this_node))
            .collect()
    };

    let newest = public_keys.next.unwrap_or(public_keys.current);
    Some(LinkKeys {
        neighbour: neighbour.clone(),
        send: link_key(current, newest, this_node, neighbour)?,
        receive: receive_keys(current),
        receive_next: next.map_or_default(receive_keys),
    })
}

/// Returns the key for the messages from `sender` to `receiver`, or `None` if `public` is one of the
/// points for which anyone could compute that key (RFC 7748, section 6.1).
fn link_key(
    own: &PrivateKey,
    public: PublicKey,
    sender: &NodeRef,
    receiver: &NodeRef,
) -> Option<LinkKey> {
    let secret = hmac::Key::new(hmac::HMAC_SHA256, &own.shared_secret(public)?);
    let purpose = format!("{CONTEXT} from {sender} to {receiver}");

    let key = hmac::sign(&secret, purpose.as_bytes());
    key.as_ref().try_into().ok().map(LinkKey)
}
