//! Reports firewall rules of other programs that may drop mesh traffic.
//!
//! The check reads the default policies and the unconditional rules of all nftables chains,
//! including `iptables-nft` chains. The user must check whether an earlier rule accepts the packets.

use std::time::Duration;
use std::{fs, io};

use rtnetlink::packet_core::{DefaultNla, Emitable, NetlinkBuffer, NlasIterator};
use rustix::io::retry_on_intr;
use rustix::net::netlink::{NETFILTER, SocketAddrNetlink};
use rustix::net::sockopt::{Timeout, set_socket_timeout};
use rustix::net::{AddressFamily, RecvFlags, SendFlags, SocketType, recv, sendto, socket};
use tracing::{debug, info, warn};

/// How long to wait for the reply to a netlink request. The kernel normally replies immediately, or
/// not at all.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The receive buffer size in bytes. It exceeds the largest packet of a netlink dump.
const BUFFER_LEN: usize = 1 << 16;

/// The file in which the kernel lists the tables of `iptables-legacy`.
const LEGACY_TABLES: &str = "/proc/net/ip_tables_names";

// Requests and attributes of nf_tables (`linux/netfilter/nf_tables.h`).
const NFNL_SUBSYS_NFTABLES: u16 = 10;
const ALL_FAMILIES: u8 = 0;
const NFT_MSG_GETCHAIN: u16 = 4;
const NFT_MSG_GETRULE: u16 = 7;
const NFTA_CHAIN_TABLE: u16 = 1;
const NFTA_CHAIN_NAME: u16 = 3;
const NFTA_CHAIN_HOOK: u16 = 4;
const NFTA_CHAIN_POLICY: u16 = 5;
const NFTA_HOOK_HOOKNUM: u16 = 1;
const NFTA_RULE_TABLE: u16 = 1;
const NFTA_RULE_CHAIN: u16 = 2;
const NFTA_RULE_EXPRESSIONS: u16 = 4;
const NFTA_EXPR_NAME: u16 = 1;
/// The netlink attribute path to the name of an iptables extension in a rule expression:
/// `NFTA_EXPR_DATA`, then `NFTA_MATCH_NAME` or `NFTA_TARGET_NAME`.
const EXTENSION_NAME: [u16; 2] = [2, 1];
/// The netlink attribute path to the verdict of a rule expression:
/// `NFTA_EXPR_DATA`, `NFTA_IMMEDIATE_DATA`, `NFTA_DATA_VERDICT` and `NFTA_VERDICT_CODE`.
const VERDICT_CODE: [u16; 4] = [2, 2, 2, 1];
const NF_DROP: u32 = 0;
/// The netfilter hook for packets addressed to the node itself (`NF_INET_LOCAL_IN`).
const INPUT: u32 = 1;
const FORWARD: u32 = 2;

const NLM_F_REQUEST_AND_DUMP: u16 = 0x301;
const NLMSG_ERROR: u16 = 2;
const NLMSG_DONE: u16 = 3;
/// The length of a netlink message header, in bytes.
const HEADER: usize = 16;
/// The length of `struct nfgenmsg`, which follows the netlink header, in bytes.
const FAMILY_HEADER: usize = 4;

/// An nftables chain that is attached to a netfilter hook, rather than called from other chains.
#[derive(Clone, Debug, PartialEq, Eq)]
struct BaseChain {
    family: u8,
    /// The table name. Like the chain name, it includes the terminating NUL.
    table: Vec<u8>,
    name: Vec<u8>,
    hook: u32,
    drops_by_policy: bool,
}

/// Logs the firewall chains that may drop traffic of the mesh.
pub(crate) fn log_dropping_chains(is_masquerading: bool, tunnel_port: u16) {
    if fs::read_to_string(LEGACY_TABLES)
        .is_ok_and(|tables| tables.lines().any(|table| table == "filter"))
    {
        info!(
            "the agent cannot read the rules of iptables-legacy: check that INPUT accepts UDP port {tunnel_port} and packets of pods (interfaces lb+)"
        );
    }

    let chains = match dropping_chains() {
        Ok(chains) => chains,
        // The kernel may lack nftables, so a failed firewall check is only logged at debug level.
        Err(error) => return debug!(%error, "firewall not checked"),
    };

    for BaseChain {
        table, name, hook, ..
    } in chains
    {
        let chain = format!(
            "{} {}",
            String::from_utf8_lossy(&table),
            String::from_utf8_lossy(&name)
        )
        .replace('\0', "");
        match (hook, is_masquerading) {
            (INPUT, _) => warn!(
                chain,
                "a firewall drops packets to the node by default: check that it accepts packets of pods (interfaces lb+), and UDP port {tunnel_port} from other nodes"
            ),
            (_, true) => info!(
                chain,
                "a firewall drops forwarded packets by default: pods can reach external hosts only through the uplinks, and cannot reach 169.254.0.0/16"
            ),
            (_, false) => warn!(
                chain,
                "a firewall drops forwarded packets by default: without masquerading, it has to accept packets from and to pods (interfaces lb+)"
            ),
        }
    }
}

/// Returns the chains of the hooks `INPUT` and `FORWARD` that drop all packets that no rule accepts.
fn dropping_chains() -> io::Result<Vec<BaseChain>> {
    let mut chains = Vec::new();
    dump(NFT_MSG_GETCHAIN, ALL_FAMILIES, &[], |family, chain| {
        chains.extend(base_chain(family, chain));
    })?;

    let mut dropping_chains = Vec::new();
    for chain in chains
        .into_iter()
        .filter(|chain| [INPUT, FORWARD].contains(&chain.hook))
    {
        let mut drops = chain.drops_by_policy;
        if !drops {
            let filter = [
                (NFTA_RULE_TABLE, &chain.table[..]),
                (NFTA_RULE_CHAIN, &chain.name[..]),
            ];
            dump(NFT_MSG_GETRULE, chain.family, &filter, |_, rule| {
                drops |= drops_everything(rule);
            })?;
        }
        if drops {
            dropping_chains.push(chain);
        }
    }
    Ok(dropping_chains)
}

/// Sends an nftables dump request of type `kind` for the chains or rules that match `filter`. Calls
/// `visit` with the address family and the netlink attributes of each result.
fn dump(
    kind: u16,
    family: u8,
    filter: &[(u16, &[u8])],
    mut visit: impl FnMut(u8, &[u8]),
) -> io::Result<()> {
    let socket = socket(AddressFamily::NETLINK, SocketType::RAW, Some(NETFILTER))?;
    set_socket_timeout(&socket, Timeout::Recv, Some(TIMEOUT))?;
    sendto(
        &socket,
        &request(kind, family, filter),
        SendFlags::empty(),
        &SocketAddrNetlink::new(0, 0),
    )?;

    let mut buffer = vec![0; BUFFER_LEN];
    loop {
        let (_, len) = retry_on_intr(|| recv(&socket, &mut buffer[..], RecvFlags::empty()))?;
        let mut rest = buffer.get(..len).unwrap_or_default();
        while let Ok(message) = NetlinkBuffer::new_checked(rest) {
            match (
                message.message_type(),
                message.payload().split_first_chunk::<FAMILY_HEADER>(),
            ) {
                (NLMSG_DONE, _) => return Ok(()),
                (NLMSG_ERROR, _) => return Err(io::Error::other("the kernel refused the request")),
                (_, Some(([family, ..], attributes))) => visit(*family, attributes),
                (_, None) => {}
            }

            // A datagram holds several netlink messages, each aligned to four bytes.
            let next = usize::try_from(message.length())
                .unwrap_or(usize::MAX)
                .next_multiple_of(4);
            rest = rest.get(next..).unwrap_or_default();
        }
    }
}

fn request(kind: u16, family: u8, filter: &[(u16, &[u8])]) -> Vec<u8> {
    let filter: Vec<_> = filter
        .iter()
        .map(|(kind, value)| DefaultNla::new(*kind, value.to_vec()))
        .collect();
    let mut request = vec![0; HEADER + FAMILY_HEADER + filter.as_slice().buffer_len()];
    let len = u32::try_from(request.len()).expect("names are short");
    request[..4].copy_from_slice(&len.to_ne_bytes());
    request[4..6].copy_from_slice(&(NFNL_SUBSYS_NFTABLES << 8 | kind).to_ne_bytes());
    request[6..8].copy_from_slice(&NLM_F_REQUEST_AND_DUMP.to_ne_bytes());
    request[HEADER] = family;
    filter
        .as_slice()
        .emit(&mut request[HEADER + FAMILY_HEADER..]);
    request
}

/// Parses the netlink attributes of an nftables chain. Returns `None` if the chain has no hook.
fn base_chain(family: u8, chain: &[u8]) -> Option<BaseChain> {
    Some(BaseChain {
        family,
        table: value(chain, &[NFTA_CHAIN_TABLE])?,
        name: value(chain, &[NFTA_CHAIN_NAME])?,
        hook: number(chain, &[NFTA_CHAIN_HOOK, NFTA_HOOK_HOOKNUM])?,
        drops_by_policy: number(chain, &[NFTA_CHAIN_POLICY])? == NF_DROP,
    })
}

/// Whether a rule drops or rejects packets without a condition, as the last rule of firewalld does.
fn drops_everything(rule: &[u8]) -> bool {
    let expressions = value(rule, &[NFTA_RULE_EXPRESSIONS]).unwrap_or_default();
    for expression in NlasIterator::new(&expressions[..]).map_while(Result::ok) {
        let expression = expression.value();
        let is_extension = |name: &[u8]| {
            value(expression, &EXTENSION_NAME).is_some_and(|extension| extension == name)
        };
        match &value(expression, &[NFTA_EXPR_NAME]).unwrap_or_default()[..] {
            b"counter\0" | b"log\0" => {}
            b"match\0" if is_extension(b"comment\0") => {}
            b"reject\0" => return true,
            b"target\0" => return is_extension(b"REJECT\0"),
            b"immediate\0" => return number(expression, &VERDICT_CODE) == Some(NF_DROP),
            _ => return false,
        }
    }
    false
}

/// Returns the value of a nested attribute. `path` lists the attribute kinds, outermost first.
fn value(attributes: &[u8], path: &[u16]) -> Option<Vec<u8>> {
    let Some((kind, path)) = path.split_first() else {
        return Some(attributes.to_vec());
    };
    let attribute = NlasIterator::new(attributes)
        .map_while(Result::ok)
        .find(|attribute| attribute.kind() == *kind)?;
    value(attribute.value(), path)
}

fn number(attributes: &[u8], path: &[u16]) -> Option<u32> {
    value(attributes, path)?
        .first_chunk()
        .copied()
        .map(u32::from_be_bytes)
}
