//! DNS policies: checks the queries of pods, and lets pods connect to the addresses in the answers.
//!
//! ```text
//! udp, tcp ─► DnsProxy ─┬─► message (pure)   questions, answers and denials
//!                       ├─► rules (pure)     which selectors match?
//!                       └─► names (pure)     what each pod has learned ─► NAMED_ADDRESSES
//! ```
//!
//! - An address is written to the BPF map before the pod receives the answer.
//! - Records are neither cached nor modified. A query goes to the server that the pod chose, over
//!   the transport that the pod chose.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzz;
mod message;
mod names;
mod rules;
pub(crate) mod tcp;
pub(crate) mod udp;

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use landbridge_bpf_loader::{MapError, ProxyMaps};
use landbridge_bpf_maps::{NameEntry, NameKey, identity};
use landbridge_bpf_verdict::packet::protocol::UDP;
use landbridge_proxy_contract::control::Folder;
use landbridge_proxy_contract::dns::{Answer, DnsEvent, DnsEvents, LearnedAddress, PORT, Question};
use landbridge_proxy_contract::{Intercepted, Verdict};
use tracing::{debug, warn};

use self::message::{Failure, read_answer, read_query};
use self::names::{AddressMap, Names};
use self::rules::RuleSet;
use crate::followed_file::FollowedFile;
use crate::rules::Rules;

/// How long the proxy waits for the answer of a DNS server. Cilium uses the same timeout.
const SERVER_TIMEOUT: Duration = Duration::from_secs(10);
/// How often the addresses learned from DNS answers are checked for expiry and removed.
const CLEANUP_INTERVAL: Duration = Duration::from_secs(30);
/// The minimum interval between saves of the DNS names that pods have resolved. A new proxy
/// restores the names after a crash.
const SAVE_INTERVAL: Duration = Duration::from_secs(1);
/// Limits the share of time spent on saving resolved DNS names to their file: the interval between
/// saves is at least this many times the duration of the last save.
const PAUSE_RATIO: u32 = 200;
/// Maximum number of events buffered between two polls. The agent polls ten times a second.
const MAX_EVENTS: usize = 1000;
/// The maximum number of resolved IP addresses that a DNS event reports.
const MAX_EVENT_RECORDS: usize = 64;
/// The proxy stops recording DNS queries and answers if the agent has not polled for these events
/// for this long.
const EVENTS_LEASE: Duration = Duration::from_secs(5);

/// What the proxy does with a DNS query or answer.
enum Action<T> {
    Forward(T),
    /// Send this reply to the client instead of forwarding the message.
    Reply(Vec<u8>),
    Ignore,
}

/// The state of the DNS proxy, shared by its UDP and TCP listeners.
pub(crate) struct DnsProxy {
    folder: Folder,
    state: RefCell<State>,
    /// Number of pending UDP queries plus open TCP connections.
    open: Cell<usize>,
}

struct State {
    maps: ProxyMaps,
    rules: Arc<Rules>,
    /// The `toFQDNs` selectors in each set of policy rules, keyed by the ID with which pods refer
    /// to the set.
    selectors: BTreeMap<u32, RuleSet>,
    rules_file: FollowedFile,
    names: Names,
    next_cleanup: Instant,
    /// Whether the learned DNS names have changed since they were last saved to their file.
    is_unsaved: bool,
    next_save: Instant,
    events: DnsEvents,
    events_until: Instant,
}

impl DnsProxy {
    pub(crate) fn new(folder: Folder, maps: ProxyMaps) -> Self {
        // Restore the DNS names that the previous proxy saved. If the file is unreadable, the
        // resolved addresses stay allowed, but their names are unknown.
        let saved = fs::read(folder.names())
            .ok()
            .and_then(|text| serde_json::from_slice(&text).ok());

        let now = Instant::now();
        let state = State {
            maps,
            rules: Arc::default(),
            selectors: BTreeMap::new(),
            rules_file: FollowedFile::default(),
            names: Names::restore(saved.unwrap_or_default()),
            next_cleanup: now + CLEANUP_INTERVAL,
            is_unsaved: false,
            next_save: now,
            events: DnsEvents::default(),
            events_until: now + EVENTS_LEASE,
        };

        Self {
            folder,
            state: RefCell::new(state),
            open: Cell::new(0),
        }
    }

    /// Runs the periodic maintenance: saves the DNS names that pods have resolved, reloads the
    /// policy rules, removes the addresses of expired DNS answers, and tells the BPF programs that
    /// the proxy is alive.
    pub(crate) fn maintain(&self) -> Result<(), MapError> {
        let started_at = Instant::now();
        if self.state.borrow().is_unsaved && started_at >= self.state.borrow().next_save {
            self.save_names();
            let mut state = self.state.borrow_mut();
            state.is_unsaved = false;
            state.next_save = started_at + SAVE_INTERVAL.max(started_at.elapsed() * PAUSE_RATIO);
        }

        let state = &mut *self.state.borrow_mut();
        state.follow_rules(&self.folder);

        if Instant::now() >= state.next_cleanup {
            state.next_cleanup = Instant::now() + CLEANUP_INTERVAL;
            state.remove_expired_addresses()?;
        }

        state.maps.keep_alive()
    }

    /// Whether the BPF maps hold a recent heartbeat from any proxy process on this node.
    pub(crate) fn is_alive(&self) -> bool {
        self.state.borrow().maps.is_alive()
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.open.get() > 0
    }

    /// Returns the UDP ports on which the policies have DNS rules.
    pub(crate) fn ports(&self) -> BTreeSet<u16> {
        let state = self.state.borrow();
        let ports = state
            .rules
            .settings
            .rules
            .rule_sets
            .values()
            .flat_map(|set| &set.ports);
        ports
            .filter(|(protocol, _)| *protocol == UDP)
            .map(|(_, ports)| *ports.start())
            .chain([PORT])
            .collect()
    }

    pub(crate) fn take_events(&self) -> DnsEvents {
        let mut state = self.state.borrow_mut();
        state.events_until = Instant::now() + EVENTS_LEASE;
        std::mem::take(&mut state.events)
    }

    pub(crate) fn names(&self) -> Vec<LearnedAddress> {
        self.state.borrow().names.list()
    }

    pub(crate) fn save_names(&self) {
        let path = self.folder.names();
        let text = serde_json::to_vec(&self.names()).unwrap_or_default();

        let temporary_path = path.with_extension("new");
        if let Err(error) =
            fs::write(&temporary_path, text).and_then(|()| fs::rename(temporary_path, &path))
        {
            warn!(%error, path = %path.display(), "cannot save the learned DNS names for the next proxy");
        }
    }

    /// Returns the current rules, after reloading them if the rules file has changed.
    pub(crate) fn rules(&self) -> Arc<Rules> {
        let mut state = self.state.borrow_mut();
        state.follow_rules(&self.folder);
        Arc::clone(&state.rules)
    }

    /// Returns the `toFQDNs` selectors that match a DNS name which the client has resolved to the
    /// packet's destination. Each selector is returned as the number that stands in for a security
    /// identity in policy lookups.
    pub(crate) fn selectors(&self, packet: &Intercepted) -> Vec<u32> {
        let is_external = matches!(packet.peer, identity::WORLD | identity::FIRST_LOCAL);
        if packet.is_ingress || !is_external {
            return Vec::new();
        }

        let state = self.state.borrow();
        let Some((pod, rule_set)) = state.rules.egress_of(packet.client.ip()) else {
            return Vec::new();
        };
        if rule_set.selectors.is_empty() {
            return Vec::new();
        }

        let entry = state.maps.address(&NameKey {
            address: packet.server.ip().into(),
            endpoint_tag: pod.tag.into(),
        });
        let entry = entry.filter(|entry| ProxyMaps::now() <= entry.expires_at);
        entry
            .into_iter()
            .flat_map(|entry| entry.selectors)
            .filter(|selector| *selector != 0)
            .collect()
    }

    /// Checks a query against the DNS policies and records the verdict.
    fn check_query(&self, packet: &Intercepted, query: &[u8]) -> Action<Question> {
        let Some(question) = read_query(query) else {
            return Action::Ignore;
        };

        let mut state = self.state.borrow_mut();
        state.follow_rules(&self.folder);
        let access = state.rules.for_new(packet, &[]);
        let is_matched = question.is_lookup
            && access
                .lists
                .iter()
                .any(|list| list.query_pattern(&question.name).is_some());
        let verdict = access.verdict(is_matched);
        state.record(packet, verdict, &question, None);

        if verdict != Verdict::Denied {
            return Action::Forward(question);
        }
        Failure::Denied(state.rules.settings.options.dns_denial)
            .reply_to(query)
            .map_or(Action::Ignore, Action::Reply)
    }

    /// Processes a DNS server's answer: allows the pod to connect to the resolved addresses, and
    /// records an event.
    ///
    /// If the addresses do not fit into the BPF map, the pod receives SERVFAIL instead of addresses
    /// that it could not reach.
    fn check_answer(
        &self,
        packet: &Intercepted,
        question: &Question,
        message: &[u8],
    ) -> Action<()> {
        let Some(answer) = read_answer(message, question) else {
            return Action::Ignore;
        };

        let state = &mut *self.state.borrow_mut();
        let pod = state
            .rules
            .egress_of(packet.client.ip())
            .and_then(|(pod, _)| Some((pod, state.selectors.get(&pod.egress)?)));

        // Allow the pod to connect to the resolved addresses by adding them to the BPF map. This is
        // unnecessary for a pod without egress rules.
        let addresses_fit = pod.is_none_or(|(pod, selectors)| {
            let expires_at = ProxyMaps::now() + ProxyMaps::time(answer.ttl) + NameEntry::GRACE;
            state.names.learn(
                &mut state.maps,
                pod.tag,
                selectors,
                &question.name,
                &answer.addresses,
                expires_at,
            )
        });

        state.is_unsaved |= !answer.addresses.is_empty();
        state.record(packet, Verdict::Allowed, question, Some(answer));

        if addresses_fit {
            return Action::Forward(());
        }

        debug!(name = question.name, "addresses do not fit into the map");
        Failure::Server
            .reply_to(message)
            .map_or(Action::Ignore, Action::Reply)
    }

    fn count_open(&self, change: isize) {
        self.open.set(self.open.get().saturating_add_signed(change));
    }
}

impl State {
    /// Removes the addresses learned from DNS answers that have expired, or that were resolved by a
    /// pod that no longer has egress rules.
    fn remove_expired_addresses(&mut self) -> Result<(), MapError> {
        let map_entries = self.maps.addresses()?;
        let pods = self.rules.settings.rules.pods.values();
        let tags_with_rules = pods
            .filter(|pod| self.selectors.contains_key(&pod.egress))
            .map(|pod| pod.tag)
            .collect();

        self.names.clean_up(
            &mut self.maps,
            map_entries,
            &tags_with_rules,
            ProxyMaps::now(),
        );
        Ok(())
    }

    /// Reloads the policy rules if their file has changed, and re-evaluates which of the addresses
    /// from earlier DNS answers each pod may connect to.
    fn follow_rules(&mut self, folder: &Folder) {
        let Some(settings) = self.rules_file.changed(|| folder.rules()) else {
            return;
        };
        let settings = settings.inspect_err(|error| {
            warn!(%error, "cannot read the policy rules, so they allow no traffic: use the same version for agent and proxy");
        });
        let rules = settings.map_or_default(|settings| self.rules.followed_by(settings));

        let old_rules = &self.rules.settings.rules;
        let new_rules = &rules.settings.rules;
        if old_rules != new_rules {
            self.selectors = new_rules
                .rule_sets
                .iter()
                .map(|(id, set)| (*id, RuleSet::new(set.selectors.clone())))
                .collect();
        }

        for (address, pod) in &new_rules.pods {
            let has_changed = old_rules.pods.get(address) != Some(pod);
            if has_changed && let Some(selectors) = self.selectors.get(&pod.egress) {
                self.names
                    .apply_rules(&mut self.maps, pod.tag, selectors, ProxyMaps::now());
            }
        }

        self.rules = Arc::new(rules);
    }

    /// Buffers an event about a DNS query or answer for the agent. The event is dropped if the
    /// agent has stopped polling or the buffer is full.
    fn record(
        &mut self,
        packet: &Intercepted,
        verdict: Verdict,
        question: &Question,
        mut answer: Option<Answer>,
    ) {
        if Instant::now() > self.events_until {
            return;
        }
        if self.events.events.len() >= MAX_EVENTS {
            self.events.lost += 1;
            return;
        }

        if let Some(answer) = answer
            .as_mut()
            .filter(|answer| answer.addresses.len() > MAX_EVENT_RECORDS)
        {
            answer.addresses = answer.addresses[..MAX_EVENT_RECORDS].to_vec();
        }

        let Intercepted {
            client,
            server,
            is_tcp,
            ..
        } = *packet;
        self.events.events.push(DnsEvent {
            time: SystemTime::now(),
            client,
            server,
            is_tcp,
            verdict,
            question: question.clone(),
            answer,
        });
    }
}

impl AddressMap for ProxyMaps {
    fn get(&self, key: &NameKey) -> Option<NameEntry> {
        self.address(key)
    }

    fn set(&mut self, key: &NameKey, entry: &NameEntry) -> bool {
        self.set_address(key, entry).is_ok()
    }

    fn remove(&mut self, key: &NameKey) -> bool {
        self.remove_address(key)
    }
}
