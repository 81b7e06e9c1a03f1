//! Two clusters of two nodes with a pod each, traffic between these pods, and a capture on the router.

use std::fs;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use landbridge_demo::Mesh;
use landbridge_lab::requirement::{Requirement, met};
use landbridge_lab::{Flags, LabName, LabSpec, PodWiring, Programs, RunningPod};

use crate::payloads::Traffic;
use crate::scene::Scene;

pub(super) struct Settings<'a> {
    pub(super) flags: [Flags<'a>; 2],
    pub(super) has_ipv4: bool,
    /// Whether the first node of each cluster is a border node.
    pub(super) has_borders: bool,
    /// Returns the annotations and the further addresses of a node, by its cluster and number.
    pub(super) of_node: fn(u8, u8) -> [String; 2],
}

impl Default for Settings<'_> {
    fn default() -> Self {
        Self {
            flags: Default::default(),
            has_ipv4: true,
            has_borders: false,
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
        let is_border = self.has_borders && number == 1;

        format!(
            "apiVersion: v1\nkind: Node\n\
             metadata: {{name: {name}, labels: {{landbridge.io/border: '{is_border}'}}, annotations: {{{annotations}}}}}\nspec: {{podCIDRs: [{cidrs}]}}\n\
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

    /// Connects the pods of two nodes with each IP family.
    pub(super) fn traffic(&self, from: &str, to: &str) -> Traffic {
        let pods = [self.pod_on(from), self.pod_on(to)];
        Traffic::start(pods, &self.fixture.is_secret)
    }
}
