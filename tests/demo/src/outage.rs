//! Outages of cluster b, for the tour, tests and the benchmark.

use landbridge_lab::{Impairment, Share};

use crate::Mesh;

/// The backends of the web service in cluster b.
const BACKENDS: [&str; 2] = ["web-b1", "web-b2"];

/// Something that goes wrong in cluster b.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Outage {
    /// Its uplink is cut, and all its processes are killed
    DeadCluster,
    /// The same for its node b2
    DeadNode,
    /// Its web servers are killed, but their pods stay ready
    RefusingBackends,
    /// Its web servers are stopped, so that only their kernel accepts connections
    HangingBackends,
    /// Its uplink loses 30 % of the packets in each direction
    LossyLink,
}

impl Outage {
    pub const fn text(self) -> &'static str {
        match self {
            Self::DeadCluster => "dead cluster",
            Self::DeadNode => "dead node",
            Self::RefusingBackends => "refusing backends",
            Self::HangingBackends => "hanging backends",
            Self::LossyLink => "30 % loss",
        }
    }

    /// # Errors
    /// If the lab is gone.
    pub fn begin(self, mesh: &Mesh) -> anyhow::Result<()> {
        match self {
            Self::DeadCluster => {
                mesh.lab.link("b")?.set_both(Impairment::CUT)?;
                mesh.b.kill()?;
            }
            Self::DeadNode => {
                mesh.lab.link("b2")?.set_both(Impairment::CUT)?;
                mesh.lab.host("b2")?.kill()?;
            }
            Self::LossyLink => {
                mesh.lab.link("b")?.set_both(Impairment {
                    loss: Share::percent(30),
                    ..Impairment::NONE
                })?;
            }
            Self::RefusingBackends | Self::HangingBackends => {
                for name in BACKENDS {
                    let pod = mesh.b.pod(name)?.host();
                    if self == Self::RefusingBackends {
                        pod.kill()?;
                    } else {
                        pod.pause()?;
                    }
                }
            }
        }
        Ok(())
    }
}
