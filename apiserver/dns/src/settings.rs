//! What the administrator configures: the zone, its name servers, and who owns which names.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::str::FromStr;

use landbridge_kvstore_schema::{ClusterName, DnsNames, HostName, ObjectName};

/// The validated settings of a zone.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ZoneSettings {
    pub(crate) apex: HostName,
    /// There is at least one.
    pub(crate) name_servers: Vec<NameServer>,
    pub(crate) owners: BTreeMap<HostName, Owner>,
    pub(crate) ttl_seconds: u32,
}

/// A name server of the zone, written as `NAME` or `NAME=ADDRESS+ADDRESS`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NameServer {
    pub(crate) name: HostName,
    /// Only a name inside the zone needs addresses.
    pub(crate) addresses: Vec<IpAddr>,
}

/// Gives a name, or all names below a wildcard, to one namespace in some clusters. It is written as
/// `NAME=NAMESPACE@CLUSTER+CLUSTER`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Owner {
    pub(crate) name: HostName,
    pub(crate) namespace: ObjectName,
    pub(crate) clusters: BTreeSet<ClusterName>,
}

impl ZoneSettings {
    /// # Errors
    /// A sentence that names the first setting that cannot work.
    pub fn new(
        apex: HostName,
        name_servers: Vec<NameServer>,
        owners: Vec<Owner>,
        ttl_seconds: u32,
    ) -> Result<Self, String> {
        let mut settings = Self {
            apex,
            name_servers,
            owners: BTreeMap::new(),
            ttl_seconds,
        };
        let apex = &settings.apex;

        if apex.is_wildcard() {
            return Err(format!(
                "the zone {apex} is a wildcard; remove its first label"
            ));
        }
        let max_ttl = DnsNames::MAX_TTL_SECONDS;
        if !(1..=max_ttl).contains(&ttl_seconds) {
            return Err(format!(
                "invalid TTL {ttl_seconds}, use 1 to {max_ttl} seconds"
            ));
        }

        settings.check_name_servers()?;
        owners
            .into_iter()
            .try_for_each(|owner| settings.add_owner(owner))?;
        Ok(settings)
    }

    fn check_name_servers(&self) -> Result<(), String> {
        let apex = &self.apex;
        if self.name_servers.is_empty() {
            return Err(format!(
                "the zone {apex} has no name server; list the names to which its parent zone delegates it"
            ));
        }

        let mut seen = BTreeSet::new();
        for NameServer { name, addresses } in &self.name_servers {
            if !seen.insert(name) {
                return Err(format!(
                    "the name server {name} is listed twice; merge the entries"
                ));
            }
            if self.contains(name.as_str()) && addresses.is_empty() {
                return Err(format!(
                    "the name server {name} is inside the zone {apex}, so add its addresses"
                ));
            }
        }
        Ok(())
    }

    fn add_owner(&mut self, owner: Owner) -> Result<(), String> {
        let name = owner.name.clone();
        if !self.contains(name.as_str()) {
            return Err(format!(
                "the name {name} has an owner, but is not in the zone {}; write the whole name",
                self.apex
            ));
        }

        match self.owners.insert(name.clone(), owner) {
            Some(_) => Err(format!(
                "the name {name} has two owners; remove one of them"
            )),
            None => Ok(()),
        }
    }

    /// Whether `name` is the apex of the zone, or lies below it.
    pub(crate) fn contains(&self, name: &str) -> bool {
        name.strip_suffix(self.apex.as_str())
            .is_some_and(|front| front.is_empty() || front.ends_with('.'))
    }

    /// Returns the most specific owner of `name`, which may be a wildcard itself. The name of a name
    /// server has no owner.
    pub(crate) fn owner_of(&self, name: &str) -> Option<&Owner> {
        if self.name_server(name).is_some() {
            return None;
        }

        patterns_for(name).find_map(|pattern| self.owners.get(pattern.as_str()))
    }

    pub(crate) fn name_server(&self, name: &str) -> Option<&NameServer> {
        let mut servers = self.name_servers.iter();
        servers.find(|server| server.name.as_str() == name)
    }
}

/// Returns the ancestors of a name, starting with its parent.
pub(crate) fn ancestors(name: &str) -> impl Iterator<Item = &str> {
    name.match_indices('.').map(|(dot, _)| &name[dot + 1..])
}

/// Returns `name`, and then the wildcards that match it, starting with the most specific one.
pub(crate) fn patterns_for(name: &str) -> impl Iterator<Item = String> {
    let wildcards = ancestors(name).map(|ancestor| format!("*.{ancestor}"));
    std::iter::once(name.to_owned()).chain(wildcards)
}

impl Owner {
    pub(crate) fn allows(&self, namespace: &ObjectName, cluster: &ClusterName) -> bool {
        self.namespace == *namespace && self.clusters.contains(cluster)
    }
}

impl FromStr for Owner {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let parts = text
            .split_once('=')
            .and_then(|(name, rest)| Some((name, rest.split_once('@')?)));
        let Some((name, (namespace, clusters))) = parts else {
            return Err("use NAME=NAMESPACE@CLUSTERS, as in www.example.com=shop@a+b".to_owned());
        };

        Ok(Self {
            name: parse(name)?,
            namespace: parse(namespace)?,
            clusters: clusters.split('+').map(parse).collect::<Result<_, _>>()?,
        })
    }
}

impl FromStr for NameServer {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let (name, addresses) = text.split_once('=').unwrap_or((text, ""));

        let name: HostName = parse(name)?;
        if name.is_wildcard() {
            return Err(format!(
                "the name server {name} is a wildcard; use a single name"
            ));
        }

        let addresses = addresses.split_terminator('+').map(|address| {
            address
                .parse()
                .map_err(|_| format!("{address:?} is not an IP address"))
        });
        Ok(Self {
            name,
            addresses: addresses.collect::<Result<_, _>>()?,
        })
    }
}

fn parse<T: FromStr<Err: ToString>>(text: &str) -> Result<T, String> {
    text.parse().map_err(|error: T::Err| error.to_string())
}
