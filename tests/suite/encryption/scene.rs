//! Two clusters of two nodes with a pod each, traffic between these pods, and a capture on the router.

use std::fs;
use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::thread::{self, JoinHandle};
use std::time::Duration;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{
    Capture, Flags, LabName, LabSpec, PodWiring, Programs, RunningPod, WAIT_TIMEOUT, frames,
};

use crate::scene::Scene;

const PUBLIC: &[u8; 8] = b"-public-";
pub(super) const SECRET: &[u8; 8] = b"-secret-";
/// Several packets of the full size.
const MESSAGE_WORDS: usize = 500;
const PAUSE: Duration = Duration::from_millis(20);

pub(super) struct Settings<'a> {
    pub(super) flags: [Flags<'a>; 2],
    pub(super) has_ipv4: bool,
    /// Returns the annotations and the further addresses of a node, by its cluster and number.
    pub(super) of_node: fn(u8, u8) -> [String; 2],
}

impl Default for Settings<'_> {
    fn default() -> Self {
        Self {
            flags: Default::default(),
            has_ipv4: true,
            of_node: |_, _| Default::default(),
        }
    }
}

impl Settings<'_> {
    fn manifest(&self, cluster: u8, number: u8) -> String {
        let (name, [annotations, more]) = (
            format!("{}{number}", char::from(b'a' + cluster - 1)),
            (self.of_node)(cluster, number),
        );
        let (mut cidrs, mut addresses) = (
            format!("'fd10:{cluster}:{number}::/64'"),
            format!("{{type: InternalIP, address: 'fd30:{cluster}::{number}'}}"),
        );
        if self.has_ipv4 {
            cidrs = format!("10.{cluster}.{number}.0/24, {cidrs}");
            addresses =
                format!("{{type: InternalIP, address: 172.30.{cluster}.{number}}}, {addresses}");
        }
        format!(
            "apiVersion: v1\nkind: Node\nmetadata: {{name: {name}, annotations: {{{annotations}}}}}\nspec: {{podCIDRs: [{cidrs}]}}\n\
             status: {{addresses: [{addresses}, {more}]}}\n---\n\
             apiVersion: v1\nkind: Pod\nmetadata: {{name: pod-{name}, namespace: shop, labels: {{app: {name}}}}}\n\
             spec: {{nodeName: {name}, containers: [{{name: idle, command: [sleep, infinity]}}]}}\n"
        )
    }

    fn write_manifests(&self, folder: &Path) -> io::Result<PathBuf> {
        for (cluster, name) in [(1, "a"), (2, "b")] {
            fs::create_dir_all(folder.join(name))?;
            for number in [1, 2] {
                fs::write(
                    folder.join(format!("{name}/{name}{number}.yaml")),
                    self.manifest(cluster, number),
                )?;
            }
        }
        Ok(folder.to_owned())
    }
}

pub(super) type EncryptionScene = Scene<EncryptionFixture>;

#[derive(Default)]
pub(super) struct EncryptionFixture {
    /// Set once a command has said that the traffic is encrypted.
    pub(super) is_secret: Arc<AtomicBool>,
}

impl EncryptionScene {
    pub(super) fn start(stem: &str, settings: &Settings<'_>) -> Option<Self> {
        met(&[
            Requirement::Namespaces,
            Requirement::Ebpf,
            Requirement::Firewall,
        ])
        .then(|| {
            let spec = LabSpec::new(LabName::unique(stem).unwrap())
                .with_clusters(2, 2, 1)
                .with_pods(PodWiring::Unwired);
            let spec = if settings.has_ipv4 {
                spec
            } else {
                spec.without_ipv4()
            };
            let unpack = |folder: &Path| Ok(settings.write_manifests(folder)?);
            let mesh = Mesh::start_with(
                spec,
                Programs::beside_this().unwrap(),
                settings.flags,
                |_, folder| unpack(folder),
            )
            .unwrap();
            Self {
                mesh,
                fixture: EncryptionFixture::default(),
            }
        })
    }

    pub(super) fn pod_on(&self, node: &str) -> &RunningPod {
        self.pod(&format!("pod-{node}"))
    }

    /// How often nodes have found other nodes unreachable.
    pub(super) fn failovers(&self) -> usize {
        let log = |node| {
            fs::read_to_string(self.mesh.lab.data().join(format!("log/{node}-agent.log"))).unwrap()
        };
        ["a1", "a2", "b1", "b2"]
            .into_iter()
            .map(|node| log(node).matches("node does not reply to probes").count())
            .sum()
    }

    pub(super) fn capture(&self, host: &str, interface: &str) -> Wire {
        let file = self
            .host(host)
            .data_folder()
            .unwrap()
            .join(format!("{interface}.pcap"));
        Wire {
            capture: self.host(host).capture(interface, &file).unwrap(),
            file,
        }
    }

    /// Connects the pods of two nodes with each IP family.
    pub(super) fn traffic(&self, from: &str, to: &str) -> Traffic {
        let pods = [self.pod_on(from), self.pod_on(to)];
        let bind = |pod: &RunningPod, address: IpAddr| {
            pod.host()
                .inside(|| UdpSocket::bind((address, 0)))
                .unwrap()
                .unwrap()
        };
        let (mut connections, mut sockets) = (Vec::new(), Vec::new());
        for (&own, &other) in pods[0].addresses().iter().zip(pods[1].addresses()) {
            let server = pods[1]
                .host()
                .inside(|| TcpListener::bind((other, 0)))
                .unwrap()
                .unwrap();
            let target = server.local_addr().unwrap();
            let client = pods[0]
                .host()
                .inside(|| TcpStream::connect_timeout(&target, WAIT_TIMEOUT))
                .unwrap()
                .unwrap();
            connections.push([client, server.accept().unwrap().0]);
            sockets.push([bind(pods[0], own), bind(pods[1], other)]);
        }
        let (is_done, is_secret) = (
            Arc::new(AtomicBool::new(false)),
            Arc::clone(&self.fixture.is_secret),
        );
        let (done, secret) = (Arc::clone(&is_done), Arc::clone(&is_secret));
        // Datagrams do not wait for an answer, so that they also leave while nothing arrives.
        let send = move || {
            while !done.load(Relaxed) {
                for (from, to) in sockets
                    .iter()
                    .flat_map(|[one, other]| [(one, other), (other, one)])
                {
                    let to: SocketAddr = to.local_addr().unwrap();
                    let _ = from.send_to(&word(&secret).repeat(4), to);
                }
                thread::sleep(PAUSE);
            }
        };
        Traffic {
            connections,
            is_secret,
            is_done,
            datagrams: Some(thread::spawn(send)),
        }
    }
}

fn word(is_secret: &AtomicBool) -> &'static [u8; 8] {
    if is_secret.load(Relaxed) {
        SECRET
    } else {
        PUBLIC
    }
}

/// Long-lived connections, and a steady flow of datagrams in both directions.
pub(super) struct Traffic {
    connections: Vec<[TcpStream; 2]>,
    is_secret: Arc<AtomicBool>,
    is_done: Arc<AtomicBool>,
    datagrams: Option<JoinHandle<()>>,
}

impl Traffic {
    /// Sends a message in each direction of each connection.
    #[track_caller]
    pub(super) fn assert_flows(&self) {
        let sent = word(&self.is_secret).repeat(MESSAGE_WORDS);
        for (mut from, mut to) in self
            .connections
            .iter()
            .flat_map(|[one, other]| [(one, other), (other, one)])
        {
            let mut received = vec![0; sent.len()];
            to.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
            from.write_all(&sent)
                .and_then(|()| to.read_exact(&mut received))
                .unwrap();
            assert!(received == sent);
        }
    }
}

impl Drop for Traffic {
    fn drop(&mut self) {
        self.is_done.store(true, Relaxed);
        drop(self.datagrams.take().map(JoinHandle::join));
    }
}

/// A running capture.
pub(super) struct Wire {
    capture: Capture,
    file: PathBuf,
}

impl Wire {
    /// Whether a packet has these bytes.
    pub(super) fn has<const N: usize>(self, bytes: [u8; N]) -> bool {
        assert!(self.capture.stop().unwrap().packets > 0);
        frames(&self.file)
            .unwrap()
            .iter()
            .any(|frame| frame.windows(N).any(|part| part == bytes))
    }

    /// Fails if a packet has the secret word, or a fragment of IPv4. Returns whether one has the public word.
    #[track_caller]
    pub(super) fn assert_has_no_secret(self) -> bool {
        let summary = self.capture.stop().unwrap();
        assert!(summary.packets > 100 && summary.missed == 0, "{summary:?}");
        let frames = frames(&self.file).unwrap();
        let with = |word: &[u8; 8]| {
            frames
                .iter()
                .find(|frame| frame.windows(8).any(|part| part == word))
        };
        assert_eq!(with(SECRET), None);
        assert_eq!(
            frames
                .iter()
                .find(|frame| frame[12..14] == [8, 0] && frame[20] & 0x20 != 0),
            None,
            "more fragments"
        );
        with(PUBLIC).is_some()
    }
}
