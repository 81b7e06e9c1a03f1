//! The replicas of the apiserver, as configured. Their stores are one Raft cluster.

use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use landbridge_objects::addresses::{comma_separated, url_host, url_port};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// TCP connect timeout for checking whether another replica on the same network is running.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The list of all apiserver replicas, including the local replica.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replicas {
    /// The index of the local replica in the list of all replicas.
    own: usize,
    all: Vec<Replica>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Replica {
    pub name: String,
    /// The Raft URL at which the other replicas reach this replica's store.
    pub url: String,
}

impl Replica {
    /// Returns the replica's URL with its port replaced by `port`.
    pub(crate) fn url_with_port(&self, port: u16) -> String {
        let (host, _) = self.url.rsplit_once(':').expect("the URL was parsed");
        format!("{host}:{port}")
    }

    pub(crate) fn port(&self) -> u16 {
        url_port(&self.url).expect("the URL was parsed")
    }

    /// Returns whether the replica's URL accepts TCP connections.
    pub(crate) async fn accepts_connections(&self) -> bool {
        let host = url_host(&self.url).unwrap_or_default();
        let port = url_port(&self.url).unwrap_or_default();
        matches!(
            timeout(CONNECT_TIMEOUT, TcpStream::connect((host, port))).await,
            Ok(Ok(_))
        )
    }
}

impl Replicas {
    /// Parses `--replicas` and `--name`. `None` if there is only one replica.
    ///
    /// # Errors
    /// If an entry is not `<name>=https://<host>:<port>`, or `own_name` is missing or not in the list.
    pub(crate) fn parse(
        replicas: &[String],
        own_name: Option<&str>,
    ) -> anyhow::Result<Option<Self>> {
        let mut parsed_replicas: Vec<Replica> = Vec::new();
        for entry in replicas {
            let parsed = entry
                .split_once('=')
                .filter(|(name, url)| !name.is_empty() && url_host(url).is_some());
            let (name, url) = parsed.with_context(|| {
                format!("--replicas: invalid entry {entry:?}, use <name>=https://<host>:<port>")
            })?;
            if let Some(other) = parsed_replicas
                .iter()
                .find(|other| other.name == name || other.url == url)
            {
                bail!(
                    "--replicas: {entry} and {}={} are the same replica",
                    other.name,
                    other.url
                );
            }
            parsed_replicas.push(Replica {
                name: name.to_owned(),
                url: url.to_owned(),
            });
        }

        let names = comma_separated(parsed_replicas.iter().map(|replica| &replica.name));
        let Some(own_name) = own_name else {
            ensure!(
                parsed_replicas.is_empty(),
                "--name: missing, use the one of {names} that runs here"
            );
            return Ok(None);
        };

        let own_index = parsed_replicas
            .iter()
            .position(|replica| replica.name == own_name);
        let own =
            own_index.with_context(|| format!("--name: not in --replicas, which has {names}"))?;
        Ok(Some(Self {
            own,
            all: parsed_replicas,
        }))
    }

    /// Creates a replica list with the local replica last. The first replica in the list creates
    /// the Raft cluster, so the local replica joins the others' cluster, or creates its own if it
    /// is alone.
    pub(crate) fn after_others(own: Replica, mut others: Vec<Replica>) -> Self {
        others.push(own);
        Self {
            own: others.len() - 1,
            all: others,
        }
    }

    pub fn all(&self) -> &[Replica] {
        &self.all
    }

    /// Returns the replica that this process runs.
    pub fn own(&self) -> &Replica {
        &self.all[self.own]
    }

    /// Returns the replica that creates the Raft cluster, which the other replicas then join.
    pub fn first(&self) -> &Replica {
        &self.all[0]
    }

    /// Returns all replicas except the local replica.
    pub fn others(&self) -> impl Iterator<Item = &Replica> {
        self.all.iter().filter(|replica| *replica != self.own())
    }

    pub fn is_first(&self) -> bool {
        self.own == 0
    }

    /// Returns the address at which this replica listens for Raft traffic: `ip` with its Raft port.
    pub(crate) fn listen(&self, ip: IpAddr) -> SocketAddr {
        SocketAddr::new(ip, self.own().port())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(replicas: &str, own: Option<&str>) -> Result<Option<Replicas>, String> {
        let replicas: Vec<_> = replicas.split_terminator(',').map(str::to_owned).collect();
        Replicas::parse(&replicas, own).map_err(|error| error.to_string())
    }

    #[test]
    fn this_replica_is_one_of_the_list() {
        assert_eq!(parse("", None), Ok(None));
        let list = "a1=https://192.0.2.1:2380,a2=https://[fd00::2]:2381";
        let replicas = parse(list, Some("a2")).unwrap().unwrap();
        assert!(!replicas.is_first() && replicas.first().name == "a1");
        assert_eq!(
            replicas.listen("::".parse().unwrap()),
            "[::]:2381".parse().unwrap()
        );
        assert_eq!(replicas.own().url_with_port(2379), "https://[fd00::2]:2379");
    }

    #[test]
    fn an_error_names_the_entry() {
        let refused = |list: &str, own: Option<&str>, expected: &str| {
            let error = parse(list, own).unwrap_err();
            assert!(error.contains(expected), "{error}");
        };
        refused("a1", Some("a1"), "--replicas: invalid entry \"a1\"");
        refused(
            "a1=http://192.0.2.1:2380",
            Some("a1"),
            "use <name>=https://",
        );
        refused("=https://192.0.2.1:2380", Some("a1"), "use <name>=https://");
        refused(
            "a=https://192.0.2.1:1,a=https://192.0.2.2:1",
            Some("a"),
            "are the same replica",
        );
        refused(
            "a=https://192.0.2.1:1,b=https://192.0.2.1:1",
            Some("a"),
            "are the same replica",
        );
        refused(
            "a=https://192.0.2.1:1,b=https://192.0.2.2:1",
            None,
            "--name: missing, use the one of a, b",
        );
        refused(
            "a=https://192.0.2.1:1",
            Some("c"),
            "--name: not in --replicas, which has a",
        );
        refused("", Some("c"), "--name: not in --replicas");
    }
}
