//! A DNS server for `example.com`, a client without retries, and hosts outside of the mesh that have these names.
//!
//! | name | answer |
//! |---|---|
//! | `api` | an alias for `edge.example.net`, with [`API`] |
//! | `ads` | [`ADS`] |
//! | `1.s3`, `2.s3`, … | a different address for each number |
//! | `big` | 100 addresses, only over TCP |
//! | `wide` | 100 other addresses, in a UDP message that needs fragments |
//! | `cut` | one address, in a message that says that it is truncated |
//! | `stray` | one address, in a record for another name |
//! | `whoami` | the address of the client |

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use anyhow::Context as _;
use domain::base::iana::Rcode;
use domain::base::{Message, MessageBuilder, Name, Rtype};
use domain::rdata::{A, Aaaa, Cname};
use landbridge_lab::Host;

use crate::Mesh;

pub const API: [IpAddr; 2] = [
    IpAddr::V4(Ipv4Addr::new(198, 18, 255, 1)),
    IpAddr::V6(Ipv6Addr::new(0x2001, 0xdb8, 0xff, 0, 0, 0, 0, 1)),
];
pub const ADS: IpAddr = IpAddr::V4(Ipv4Addr::new(198, 18, 255, 2));
/// The hosts outside accept connections at these ports.
pub const PORTS: [u16; 2] = [443, 22];
/// The networks of the hosts outside (RFC 2544, RFC 3849).
const OUTSIDE: [&str; 2] = ["198.18.0.0/16", "2001:db8:ff::/64"];
const POLL_INTERVAL: Duration = Duration::from_millis(2);
/// Longest wait of the client, as in resolvers.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Threads that serve sockets until it is dropped.
#[derive(Debug, Default)]
pub struct Servers {
    is_done: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Servers {
    /// Answers queries to port 53 of an address, over UDP and TCP.
    ///
    /// # Errors
    /// If the host does not have the address, or the port is in use.
    pub fn serve_names(&mut self, host: &Host, address: IpAddr) -> anyhow::Result<()> {
        let (udp, tcp) = host.inside(|| {
            io::Result::Ok((
                UdpSocket::bind((address, 53))?,
                TcpListener::bind((address, 53))?,
            ))
        })??;
        udp.set_read_timeout(Some(50 * POLL_INTERVAL))?;
        self.repeat(move || {
            let mut query = [0; 1500];
            let (len, client) = udp.recv_from(&mut query)?;
            answer(&query[..len], client.ip(), false)
                .map_or(Ok(0), |answer| udp.send_to(&answer, client))
                .map(drop)
        });
        self.accept(tcp, |mut stream| {
            stream.set_read_timeout(Some(TIMEOUT))?;
            loop {
                let answer = answer(&read(&mut stream)?, stream.peer_addr()?.ip(), true);
                write(&mut stream, &answer.unwrap_or_default())?;
            }
        })
    }

    /// Gives the router of the lab all addresses of the names. They return what they get at [`PORTS`].
    ///
    /// # Errors
    /// If that was done before.
    pub fn serve_outside(&mut self, mesh: &Mesh) -> anyhow::Result<()> {
        let router = mesh.lab.host("wan")?;
        for network in OUTSIDE {
            router.run("ip", ["route", "add", "local", network, "dev", "lo"])?;
        }
        router.run("ip", ["address", "add", &API[1].to_string(), "dev", "lo"])?;
        for port in PORTS {
            let listener = router.inside(|| TcpListener::bind((Ipv6Addr::UNSPECIFIED, port)))??;
            self.accept(listener, |stream| {
                io::copy(&mut &stream, &mut &stream).map(drop)
            })?;
        }
        Ok(())
    }

    /// Serves each connection on a thread, which ends with it.
    ///
    /// # Errors
    /// If the socket is closed.
    pub fn accept(
        &mut self,
        listener: TcpListener,
        serve: fn(TcpStream) -> io::Result<()>,
    ) -> anyhow::Result<()> {
        listener.set_nonblocking(true)?;
        self.repeat(move || {
            let (stream, _) = listener
                .accept()
                .inspect_err(|_| thread::sleep(POLL_INTERVAL))?;
            thread::Builder::new()
                .spawn(move || serve(stream))
                .map(drop)
        });
        Ok(())
    }

    fn repeat(&mut self, mut step: impl FnMut() -> io::Result<()> + Send + 'static) {
        let is_done = Arc::clone(&self.is_done);
        self.threads.push(thread::spawn(move || {
            while !is_done.load(Relaxed) {
                // The client notices it.
                let _ = step();
            }
        }));
    }
}

impl Drop for Servers {
    fn drop(&mut self) {
        self.is_done.store(true, Relaxed);
        self.threads
            .drain(..)
            .for_each(|thread| drop(thread.join()));
    }
}

/// The address of `<number>.s3.example.com`.
pub fn bucket(number: u16) -> IpAddr {
    let [high, low] = number.to_be_bytes();
    [198, 18, high, low].into()
}

fn answer(query: &[u8], client: IpAddr, is_tcp: bool) -> Option<Vec<u8>> {
    const TTL: u32 = 0;
    let query = Message::from_slice(query).ok()?;
    let question = query.sole_question().ok()?;
    let name = question.qname().to_string().to_lowercase();
    let name = name.strip_suffix(".example.com").unwrap_or_default();
    let addresses = match name {
        "api" => Some(API.to_vec()),
        "ads" => Some(vec![ADS]),
        "big" => Some((60_000..60_100).map(bucket).collect()),
        "wide" => Some((61_000..61_100).map(bucket).collect()),
        "cut" => Some(vec![bucket(62_000)]),
        "stray" => Some(vec![bucket(62_001)]),
        "whoami" => Some(vec![client]),
        _ => name
            .strip_suffix(".s3")
            .and_then(|number| Some(vec![bucket(number.parse().ok()?)])),
    };
    let code = if addresses.is_some() {
        Rcode::NOERROR
    } else {
        Rcode::NXDOMAIN
    };
    let mut answer = MessageBuilder::new_vec().start_answer(query, code).ok()?;
    answer.header_mut().set_ra(true);
    answer
        .header_mut()
        .set_tc(matches!(name, "big" | "cut") && !is_tcp);
    let mut owner: Name<Vec<u8>> = question.qname().to_string().parse().ok()?;
    let alias: Name<Vec<u8>> = "edge.example.net".parse().ok()?;
    if name == "api" {
        answer.push((&owner, TTL, Cname::new(&alias))).ok()?;
    }
    if matches!(name, "api" | "stray") {
        owner = alias;
    }
    for address in addresses
        .into_iter()
        .flatten()
        .filter(|_| name != "big" || is_tcp)
    {
        match (address, question.qtype()) {
            (IpAddr::V4(address), Rtype::A) => answer.push((&owner, TTL, A::new(address))).ok()?,
            (IpAddr::V6(address), Rtype::AAAA) => {
                answer.push((&owner, TTL, Aaaa::new(address))).ok()?;
            }
            _ => {}
        }
    }
    Some(answer.finish())
}

/// Returns a query for the IPv4 or the IPv6 addresses of a name.
///
/// # Errors
/// If it is no name.
pub fn query(name: &str, is_ipv4: bool) -> anyhow::Result<Vec<u8>> {
    let mut query = MessageBuilder::new_vec().question();
    query.header_mut().set_id(7);
    query.header_mut().set_rd(true);
    query.push((
        name.parse::<Name<Vec<u8>>>()?,
        if is_ipv4 { Rtype::A } else { Rtype::AAAA },
    ))?;
    Ok(query.finish())
}

/// Asks a server once, for addresses of the server's family. Call it [inside](Host::inside) of a host.
///
/// # Errors
/// A response code such as `NXDOMAIN`, or `no answer`.
pub fn resolve(server: IpAddr, name: &str, is_tcp: bool) -> anyhow::Result<Vec<IpAddr>> {
    let (query, to) = (query(name, server.is_ipv4())?, SocketAddr::new(server, 53));
    let ask = || {
        if is_tcp {
            let mut stream = TcpStream::connect_timeout(&to, TIMEOUT)?;
            stream.set_read_timeout(Some(TIMEOUT))?;
            return write(&mut stream, &query).and_then(|()| read(&mut stream));
        }
        let socket = UdpSocket::bind(if server.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        })?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.connect(to)?;
        socket.send(&query)?;
        let mut answer = [0; 4096];
        socket.recv(&mut answer).map(|len| answer[..len].to_vec())
    };
    addresses_in(&ask().context("no answer")?, &query)
}

/// Returns the addresses in the response to `query`, or its response code as an error.
pub(crate) fn addresses_in(response: &[u8], query: &[u8]) -> anyhow::Result<Vec<IpAddr>> {
    let answer = Message::from_octets(response)?;
    anyhow::ensure!(
        answer.is_answer(Message::from_slice(query)?),
        "the answer to another query"
    );
    anyhow::ensure!(answer.no_error(), "{}", answer.header().rcode());
    let v4 = answer
        .answer()?
        .limit_to::<A>()
        .map(|record| Ok(record?.data().addr().into()));
    v4.chain(
        answer
            .answer()?
            .limit_to::<Aaaa>()
            .map(|record| Ok(record?.data().addr().into())),
    )
    .collect()
}

fn read(stream: &mut TcpStream) -> io::Result<Vec<u8>> {
    let mut len = [0; 2];
    stream.read_exact(&mut len)?;
    let mut message = vec![0; u16::from_be_bytes(len).into()];
    stream.read_exact(&mut message).map(|()| message)
}

fn write(stream: &mut TcpStream, message: &[u8]) -> io::Result<()> {
    stream.write_all(
        &[
            &u16::try_from(message.len())
                .map_err(io::Error::other)?
                .to_be_bytes(),
            message,
        ]
        .concat(),
    )
}

/// Returns a policy for the pods `app: client`: they may ask the pods `app: web` and their node for `asked`, and connect to port
/// 443 of `reached`.
pub fn policy(asked: &[&str], reached: &[&str]) -> String {
    let patterns = |names: &[&str]| {
        names
            .iter()
            .map(|name| serde_json::json!({"matchPattern": name}))
            .collect::<Vec<_>>()
    };
    let dns = serde_json::json!([{"ports": [{"port": "53", "protocol": "ANY"}], "rules": {"dns": patterns(asked)}}]);
    let everywhere =
        serde_json::json!([{"key": "io.cilium.k8s.policy.cluster", "operator": "Exists"}]);
    let policy = serde_json::json!({
        "apiVersion": "cilium.io/v2",
        "kind": "CiliumNetworkPolicy",
        "metadata": {"name": "names", "namespace": "shop"},
        "spec": {"endpointSelector": {"matchLabels": {"app": "client"}}, "egress": [
            {"toEndpoints": [{"matchLabels": {"app": "web"}, "matchExpressions": everywhere}], "toPorts": dns},
            {"toEntities": ["host"], "toPorts": dns},
            {"toFQDNs": patterns(reached), "toPorts": [{"ports": [{"port": "443"}]}]},
        ]},
    });
    policy.to_string()
}
