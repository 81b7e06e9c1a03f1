//! Checks the listeners of a Gateway and of its `ListenerSets`, and finds their conflicts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::num::NonZeroU16;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    self as schema, FrontendSettings, ListenerProtocol, NamespacedName, Protocol, RoutingKey,
};
use serde_json::{Value, json};

use super::frontend::frontend_settings;
use super::references::{CertificateUse, QualifiedKind, References, Referrer};
use super::service::{PlannedGateway, service_name};
use super::status::{Fault, Status, condition, with_reason};
use super::types::{ClientValidation, FromNamespaces, Gateway, GatewaySpec, Listener, ListenerSet};
use super::{GROUP, Plan};
use crate::model::Kind;
use crate::model::budgets::{Cost, Resource};

const INSECURE_FALLBACK: &str = "AllowInsecureFallback";
const MAX_HOSTNAME_LEN: usize = 253;

/// A Gateway whose listeners have been validated and whose references have been resolved.
pub(super) struct ResolvedGateway<'a> {
    source: &'a Arc<Gateway>,
    /// Why the cluster cannot run this Gateway. If it is set, the Gateway gets no Service and no pods.
    obstacle: Option<Fault>,
    /// Whether the Gateway itself is accepted, regardless of its listeners.
    pub(super) accepted: Result<(), Fault>,
    client_certificate: Result<Option<String>, Fault>,
    pub(super) listeners: Vec<ResolvedListener<'a>>,
    /// The `ListenerSets` that name this Gateway as their parent, oldest first.
    pub(super) sets: Vec<ResolvedListenerSet<'a>>,
}

pub(super) struct ResolvedListenerSet<'a> {
    pub(super) source: &'a ListenerSet,
    /// The listeners of the `ListenerSet`, or `None` if its Gateway does not allow it to attach.
    pub(super) listeners: Option<Vec<ResolvedListener<'a>>>,
}

pub(super) struct ResolvedListener<'a> {
    pub(super) source: &'a Listener,
    /// The listener configuration that is published to the agents. `None` if the protocol is
    /// unsupported or the listener would exceed its namespace's quota.
    pub(super) record: Option<schema::Listener>,
    /// The route kinds that may attach to the listener.
    pub(super) kinds: Vec<Kind>,
    pub(super) attached_routes: u32,
    accepted: Result<(), Fault>,
    /// The result of resolving the listener's own certificates and private keys.
    keys: Result<(), Fault>,
    /// Whether the listener's `allowedRoutes.kinds` and its references to CAs for client
    /// certificates are valid.
    other_references: Result<(), Fault>,
}

/// Whether `name` is a valid lower-case hostname. Only its first label may be a wildcard.
pub(super) fn is_hostname(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.len() <= MAX_HOSTNAME_LEN
        && name
            .strip_prefix("*.")
            .unwrap_or(name)
            .split('.')
            .all(is_label)
}

impl<'a> ResolvedGateway<'a> {
    /// Resolves a Gateway and its `ListenerSets`. `class` says whether the Gateway's class is accepted.
    pub(super) fn new(
        source: &'a Arc<Gateway>,
        class: Result<(), Fault>,
        obstacle: Option<Fault>,
        references: &mut References<'a>,
    ) -> Self {
        let spec = &source.spec;
        let referrer = Referrer {
            kind: Kind::Gateway,
            namespace: &source.name.namespace,
        };

        // The Gateway's own listeners come first, so they win conflicts with any `ListenerSet`.
        let mut listeners: Vec<_> = spec
            .listeners
            .iter()
            .map(|listener| ResolvedListener::new(listener, referrer, "", source, references))
            .collect();
        let mut accepted_listeners = Vec::new();
        mark_conflicts(&mut listeners, &mut accepted_listeners);
        let sets = resolve_listener_sets(source, &mut accepted_listeners, references);

        let client_certificate = match &spec.tls.backend.client_certificate_ref {
            Some(reference) => references
                .certificates(referrer, reference, CertificateUse::GATEWAY_CLIENT)
                .map(Some),
            None => Ok(None),
        };
        let accepted = match &obstacle {
            Some(fault) => Err(fault.clone()),
            None => class.and_then(|()| check_spec(spec)),
        };

        Self {
            source,
            obstacle,
            accepted,
            client_certificate,
            listeners,
            sets,
        }
    }

    /// Adds the Gateway's configuration for the agents and the statuses of its `ListenerSets` to `plan`.
    /// Returns the Gateway's Service ports and the part of its status that is known so far.
    pub(super) fn finish(self, plan: &mut Plan, defaults: &FrontendSettings) -> PlannedGateway {
        let name = &self.source.name;
        let attached_sets = self.add_listener_set_statuses(plan);

        let ports = self.service_ports();
        if !ports.is_empty() {
            // Publish only working listeners. A rejected Gateway is published without any listener.
            let programmed_listeners = self
                .all_listeners()
                .filter(|listener| self.accepted.is_ok() && listener.programmed().is_ok())
                .filter_map(|listener| listener.record.clone())
                .collect();

            let annotations = &self.source.spec.infrastructure.annotations;
            let misplaced = &self.source.spec.misplaced_annotations;
            let (frontend, problems) = frontend_settings(annotations, misplaced, defaults);
            plan.problems.extend(
                problems
                    .iter()
                    .map(|problem| format!("Gateway {name}: {problem}")),
            );

            let record = schema::Gateway {
                frontend,
                service: service_name(name).name.to_string(),
                listeners: programmed_listeners,
                client_certificate: self.client_certificate.clone().unwrap_or_default(),
            };
            plan.add_record(&RoutingKey::Gateway(name.clone()), &record);
        }

        let listeners: Vec<_> = self
            .listeners
            .iter()
            .map(ResolvedListener::status)
            .collect();
        let (accepted, conditions) = self.conditions();
        let status = json!({
            "conditions": conditions,
            "listeners": listeners,
            "attachedListenerSets": attached_sets,
        });
        PlannedGateway {
            source: Arc::clone(self.source),
            ports,
            accepted,
            status,
        }
    }

    /// Adds the status of each `ListenerSet` to `plan`. Returns the number of accepted sets.
    ///
    /// A set is accepted if its Gateway is accepted, allows the set, and one of its listeners works.
    fn add_listener_set_statuses(&self, plan: &mut Plan) -> u32 {
        let name = &self.source.name;
        let mut attached_sets = 0;
        for set in &self.sets {
            let accepted = match (&self.accepted, &set.listeners) {
                (_, None) => Err(Fault::new(
                    "NotAllowed",
                    format!("Gateway {name} does not allow it; set allowedListeners there"),
                )),
                (Err(_), _) => Err(Fault::new(
                    "ParentNotAccepted",
                    format!("Gateway {name} is not accepted"),
                )),
                (Ok(()), Some(listeners))
                    if listeners
                        .iter()
                        .any(|listener| listener.programmed().is_ok()) =>
                {
                    Ok(())
                }
                (Ok(()), Some(_)) => Err(Fault::new(
                    "ListenersNotValid",
                    "none of its listeners is valid",
                )),
            };
            attached_sets += u32::from(accepted.is_ok());

            let listeners: Vec<_> = set
                .listeners
                .iter()
                .flatten()
                .map(ResolvedListener::status)
                .collect();
            let conditions = ["Accepted", "Programmed"].map(|name| condition(name, &accepted));
            plan.statuses.push(Status::new(
                Kind::ListenerSet,
                set.source,
                json!({"conditions": conditions, "listeners": listeners}),
            ));
        }
        attached_sets
    }

    /// Returns the listeners of the Gateway, followed by the listeners of its `ListenerSets`.
    fn all_listeners(&self) -> impl Iterator<Item = &ResolvedListener<'a>> {
        let set_listeners = self
            .sets
            .iter()
            .flat_map(|set| set.listeners.iter().flatten());
        self.listeners.iter().chain(set_listeners)
    }

    /// Returns the ports of the Gateway's Service. They include the ports of listeners that currently
    /// do not work, so that the Gateway keeps its address.
    fn service_ports(&self) -> BTreeSet<(NonZeroU16, Protocol)> {
        let mut ports = BTreeSet::new();
        if self.obstacle.is_some() {
            return ports;
        }

        for listener in self.all_listeners() {
            if let Some(record) = &listener.record
                && let Some(port) = NonZeroU16::new(record.port)
            {
                ports.insert((port, transport_protocol(record.protocol)));
            }
        }
        ports
    }

    /// Returns whether the Gateway is accepted, and all of its conditions except `Programmed`.
    fn conditions(&self) -> (Result<(), Fault>, Vec<Value>) {
        let invalid_names: Vec<_> = self
            .listeners
            .iter()
            .filter(|listener| listener.accepted.is_err())
            .map(|listener| listener.source.name.as_str())
            .collect();
        let listeners_fault = Fault::new(
            "ListenersNotValid",
            format!(
                "these listeners are not valid: {}",
                invalid_names.join(", ")
            ),
        );

        // One valid listener is enough for the Gateway to be accepted.
        let has_valid_listener = invalid_names.len() < self.listeners.len();
        let accepted = match &self.accepted {
            Err(fault) => Err(fault.clone()),
            Ok(()) if has_valid_listener => Ok(()),
            Ok(()) => Err(listeners_fault.clone()),
        };
        let accepted_condition = if accepted.is_ok() && !invalid_names.is_empty() {
            with_reason("Accepted", true, &listeners_fault)
        } else {
            condition("Accepted", &accepted)
        };

        let mut conditions = vec![
            accepted_condition,
            condition("ResolvedRefs", &self.check_references()),
        ];
        if self.has_insecure_fallback() {
            let fault = Fault::new(
                "ConfigurationChanged",
                "clients can connect without a valid certificate",
            );
            conditions.push(with_reason("InsecureFrontendValidationMode", true, &fault));
        }
        (accepted, conditions)
    }

    /// Fails if the Gateway's reference to its TLS client certificate is invalid, or if any
    /// listener has an invalid reference, such as to a missing Secret.
    fn check_references(&self) -> Result<(), Fault> {
        self.client_certificate.as_ref().map_err(Fault::clone)?;
        for listener in &self.listeners {
            if listener.references().is_err() {
                return Err(Fault::new(
                    "ListenersNotResolved",
                    format!("listener {} has an invalid reference", listener.source.name),
                ));
            }
        }
        Ok(())
    }

    /// Whether any client validation setting lets clients connect without a valid certificate.
    fn has_insecure_fallback(&self) -> bool {
        let frontend = &self.source.spec.tls.frontend;
        frontend
            .per_port
            .iter()
            .map(|port| &port.tls)
            .chain([&frontend.default])
            .flat_map(|tls| &tls.validation)
            .any(|validation| validation.mode.as_deref() == Some(INSECURE_FALLBACK))
    }

    pub(super) fn name(&self) -> &'a NamespacedName {
        &self.source.name
    }
}

/// Resolves the `ListenerSets` of a Gateway, oldest first, so that older sets win conflicts.
fn resolve_listener_sets<'a>(
    gateway: &Gateway,
    accepted_listeners: &mut Vec<schema::Listener>,
    references: &mut References<'a>,
) -> Vec<ResolvedListenerSet<'a>> {
    let is_child = |set: &&Arc<ListenerSet>| {
        let parent = &set.spec.parent_ref;
        parent.kind_or(QualifiedKind::GATEWAY) == QualifiedKind::GATEWAY
            && parent.target(&set.name.namespace).as_ref() == Some(&gateway.name)
    };
    let objects = references.objects;
    let mut children: Vec<_> = objects.listener_sets.values().filter(is_child).collect();
    children.sort_by_key(|set| set.age());

    let mut sets = Vec::new();
    for set in children {
        let is_allowed = references.admits(
            &gateway.spec.allowed_listeners.namespaces,
            FromNamespaces::None,
            &gateway.name.namespace,
            &set.name.namespace,
        );
        if !is_allowed {
            sets.push(ResolvedListenerSet {
                source: set,
                listeners: None,
            });
            continue;
        }

        let owner = Referrer {
            kind: Kind::ListenerSet,
            namespace: &set.name.namespace,
        };
        let prefix = format!("{}/", set.name);
        let mut listeners: Vec<_> = set
            .spec
            .listeners
            .iter()
            .map(|listener| ResolvedListener::new(listener, owner, &prefix, gateway, references))
            .collect();
        mark_conflicts(&mut listeners, accepted_listeners);
        sets.push(ResolvedListenerSet {
            source: set,
            listeners: Some(listeners),
        });
    }
    sets
}

fn transport_protocol(protocol: ListenerProtocol) -> Protocol {
    if protocol == ListenerProtocol::Udp {
        Protocol::Udp
    } else {
        Protocol::Tcp
    }
}

fn check_spec(spec: &GatewaySpec) -> Result<(), Fault> {
    if spec.infrastructure.parameters_ref.is_some() {
        return Err(Fault::new(
            "InvalidParameters",
            "Gateways take no parameters; remove infrastructure.parametersRef",
        ));
    }

    for address in &spec.addresses {
        let is_ip = address.value.is_empty() || address.value.parse::<IpAddr>().is_ok();
        if !is_ip
            || address
                .kind
                .as_deref()
                .is_some_and(|kind| kind != "IPAddress")
        {
            return Err(Fault::new(
                "UnsupportedAddress",
                format!(
                    "the address {:?} is not supported; use the type IPAddress",
                    address.value
                ),
            ));
        }
    }

    Fault::check_fields("Invalid", "spec", &spec.unknown)
}

/// Rejects the conflicting listeners of one Gateway or `ListenerSet`, and adds the remaining
/// listeners to `accepted_listeners`.
///
/// A listener that is already in `accepted_listeners` wins a conflict. If two of `listeners` conflict
/// with each other, both are rejected.
fn mark_conflicts(
    listeners: &mut [ResolvedListener<'_>],
    accepted_listeners: &mut Vec<schema::Listener>,
) {
    let remaining_listeners = reject_conflicts_with(listeners, accepted_listeners);
    accepted_listeners.extend(reject_conflicts_with(listeners, &remaining_listeners));
}

/// Rejects each of `listeners` whose protocol or hostname conflicts with another listener of the
/// Gateway in `rivals`. Returns the configuration of the listeners that are still accepted.
fn reject_conflicts_with(
    listeners: &mut [ResolvedListener<'_>],
    rivals: &[schema::Listener],
) -> Vec<schema::Listener> {
    let mut accepted_records = Vec::new();
    for listener in listeners {
        if listener.accepted.is_ok()
            && let Some(record) = &listener.record
        {
            match rivals.iter().find_map(|rival| find_conflict(record, rival)) {
                Some(fault) => listener.accepted = Err(fault),
                None => accepted_records.push(record.clone()),
            }
        }
    }
    accepted_records
}

/// Returns why `listener` cannot coexist with `rival`. A listener does not conflict with itself.
fn find_conflict(listener: &schema::Listener, rival: &schema::Listener) -> Option<Fault> {
    let port = listener.port;
    let shares_port = port == rival.port
        && transport_protocol(listener.protocol) == transport_protocol(rival.protocol);
    if listener.name == rival.name || !shares_port {
        return None;
    }

    let both_use_tls = listener.protocol.has_tls() && rival.protocol.has_tls();
    if listener.protocol != rival.protocol && !both_use_tls {
        let message = format!(
            "listener {} has port {port} with another protocol",
            rival.name
        );
        return Some(Fault::new("ProtocolConflict", message));
    }
    if listener.hostname == rival.hostname {
        let message = format!(
            "listener {} has port {port} with the same hostname",
            rival.name
        );
        return Some(Fault::new("HostnameConflict", message));
    }
    None
}

impl<'a> ResolvedListener<'a> {
    /// Validates a listener that `owner` declares. `prefix` is prepended to the listener's name to
    /// make the name unique within the Gateway.
    ///
    /// An invalid listener is returned too, with the errors that its status conditions will report.
    fn new(
        source: &'a Listener,
        owner: Referrer<'_>,
        prefix: &str,
        gateway: &Gateway,
        references: &mut References<'_>,
    ) -> Self {
        let mut listener = Self {
            source,
            record: None,
            kinds: Vec::new(),
            attached_routes: 0,
            accepted: Ok(()),
            keys: Ok(()),
            other_references: Ok(()),
        };

        let protocol = match listener_protocol(source) {
            Ok(protocol) => protocol,
            Err(fault) => {
                listener.accepted = Err(fault);
                return listener;
            }
        };

        if let Err(error) = references
            .budgets
            .charge(owner.namespace, &cost_of(protocol))
        {
            listener.accepted = Err(error.into());
            return listener;
        }

        listener.resolve_route_kinds(supported_route_kinds(protocol));
        listener.accepted = check_listener(source);

        let has_hostname = !matches!(protocol, ListenerProtocol::Tcp | ListenerProtocol::Udp);
        let mut record = schema::Listener {
            name: [prefix, &source.name].concat(),
            port: source.port,
            protocol,
            hostname: if has_hostname {
                source.hostname.clone()
            } else {
                String::new()
            },
            certificates: Vec::new(),
            client_cas: Vec::new(),
            accepts_any_client: false,
        };
        if matches!(protocol, ListenerProtocol::Https | ListenerProtocol::Tls) {
            listener.resolve_tls(&mut record, owner, gateway, references);
        }
        listener.record = Some(record);
        listener
    }

    /// Determines which of the protocol's `supported_kinds` the listener allows. The first unsupported
    /// entry in `allowedRoutes.kinds` is reported as an invalid reference.
    fn resolve_route_kinds(&mut self, supported_kinds: &[Kind]) {
        let source = self.source;
        if source.allowed_routes.kinds.is_empty() {
            self.kinds = supported_kinds.to_vec();
            return;
        }

        for entry in &source.allowed_routes.kinds {
            let group = entry.group.as_deref().unwrap_or(GROUP);
            let matching_kind = supported_kinds
                .iter()
                .find(|kind| group == GROUP && entry.kind == kind.name());
            if let Some(kind) = matching_kind {
                self.kinds.push(*kind);
            } else if self.other_references.is_ok() {
                let message = format!(
                    "{} takes no {}; use {}",
                    source.protocol,
                    entry.kind,
                    supported_kinds[0].name()
                );
                self.other_references = Err(Fault::new("InvalidRouteKinds", message));
            }
        }
    }

    /// Adds the server certificates and the client validation settings to the configuration of a
    /// listener that terminates TLS. Errors are stored in `self` for the listener's status.
    fn resolve_tls(
        &mut self,
        record: &mut schema::Listener,
        owner: Referrer<'_>,
        gateway: &Gateway,
        references: &mut References<'_>,
    ) {
        let source = self.source;
        let certificates: Result<Vec<_>, _> = source
            .tls
            .certificate_refs
            .iter()
            .map(|reference| references.certificates(owner, reference, CertificateUse::LISTENER))
            .collect();
        match certificates {
            Ok(names) => record.certificates = names,
            Err(fault) => self.keys = Err(fault),
        }
        if source.tls.certificate_refs.is_empty() {
            self.keys = Err(Fault::new(
                "InvalidCertificateRef",
                "it has no certificate; name a Secret in tls.certificateRefs",
            ));
        }

        // Client validation is configured on the Gateway, even for the listeners of a `ListenerSet`.
        let frontend = &gateway.spec.tls.frontend;
        let port_tls = frontend
            .per_port
            .iter()
            .find(|entry| entry.port == source.port)
            .map_or(&frontend.default, |entry| &entry.tls);
        if let Some(validation) = &port_tls.validation {
            let referrer = Referrer {
                kind: Kind::Gateway,
                namespace: &gateway.name.namespace,
            };
            record.accepts_any_client = validation.mode.as_deref() == Some(INSECURE_FALLBACK);
            record.client_cas = self.client_cas(validation, referrer, references);
        }
    }

    /// Resolves the CAs that verify client certificates, and returns the names under which they are
    /// published to the agents. Rejects the listener if no CA is valid.
    fn client_cas(
        &mut self,
        validation: &ClientValidation,
        owner: Referrer<'_>,
        references: &mut References<'_>,
    ) -> Vec<String> {
        let mut names = Vec::new();
        for reference in &validation.ca_certificate_refs {
            match references.certificates(owner, reference, CertificateUse::CLIENT_CA) {
                Ok(name) => names.push(name),
                Err(fault) => self.other_references = Err(fault),
            }
        }

        if names.is_empty() {
            self.accepted = Err(Fault::new(
                "NoValidCACertificate",
                "there is no valid CA for verifying client certificates",
            ));
        }
        names
    }

    fn references(&self) -> Result<(), Fault> {
        self.keys.clone().and(self.other_references.clone())
    }

    fn programmed(&self) -> Result<(), Fault> {
        let invalid = |fault: Fault| {
            if fault.reason.ends_with("Conflict") {
                fault
            } else {
                Fault {
                    reason: "Invalid",
                    ..fault
                }
            }
        };
        self.accepted
            .clone()
            .and(self.keys.clone())
            .map_err(invalid)
    }

    fn status(&self) -> Value {
        let conflicted = match &self.accepted {
            Err(fault) if fault.reason.ends_with("Conflict") => {
                with_reason("Conflicted", true, fault)
            }
            _ => with_reason("Conflicted", false, &Fault::new("NoConflicts", "")),
        };
        let conditions = [
            condition("Accepted", &self.accepted),
            condition("Programmed", &self.programmed()),
            condition("ResolvedRefs", &self.references()),
            conflicted,
        ];

        let kinds: Vec<_> = self
            .kinds
            .iter()
            .map(|kind| json!({"group": GROUP, "kind": kind.name()}))
            .collect();
        json!({
            "name": self.source.name,
            "supportedKinds": kinds,
            "attachedRoutes": self.attached_routes,
            "conditions": conditions,
        })
    }
}

/// Determines a listener's protocol from its `protocol` and `tls.mode` fields.
fn listener_protocol(listener: &Listener) -> Result<ListenerProtocol, Fault> {
    let tls_mode = listener.tls.mode.as_deref().unwrap_or("Terminate");
    match (listener.protocol.as_str(), tls_mode) {
        ("HTTP", _) => Ok(ListenerProtocol::Http),
        ("HTTPS", "Terminate") => Ok(ListenerProtocol::Https),
        ("TLS", "Terminate") => Ok(ListenerProtocol::Tls),
        ("TLS", "Passthrough") => Ok(ListenerProtocol::TlsPassthrough),
        ("TCP", _) => Ok(ListenerProtocol::Tcp),
        ("UDP", _) => Ok(ListenerProtocol::Udp),
        (other, _) => {
            let message = format!(
                "the protocol {other:?} is not supported in this configuration; use HTTP, HTTPS, TLS, TCP or UDP"
            );
            Err(Fault::new("UnsupportedProtocol", message))
        }
    }
}

/// Returns the route kinds that can attach to a listener with this protocol.
const fn supported_route_kinds(protocol: ListenerProtocol) -> &'static [Kind] {
    match protocol {
        ListenerProtocol::Http | ListenerProtocol::Https => &[Kind::HttpRoute, Kind::GrpcRoute],
        ListenerProtocol::Tls | ListenerProtocol::TlsPassthrough => &[Kind::TlsRoute],
        ListenerProtocol::Tcp => &[Kind::TcpRoute],
        ListenerProtocol::Udp => &[Kind::UdpRoute],
    }
}

fn cost_of(protocol: ListenerProtocol) -> Cost {
    let mut cost = Cost::of(Resource::Listeners, 1);
    if protocol == ListenerProtocol::Udp {
        cost.add(Resource::UdpListeners, 1);
    }
    cost
}

fn check_listener(listener: &Listener) -> Result<(), Fault> {
    if listener.port == 0 {
        return Err(Fault::new("PortUnavailable", "use a port from 1 to 65535"));
    }
    if !listener.hostname.is_empty() && !is_hostname(&listener.hostname) {
        return Err(Fault::new(
            "UnsupportedValue",
            format!(
                "invalid hostname {:?}; use lower case, and no port",
                listener.hostname
            ),
        ));
    }
    Fault::check_fields("UnsupportedValue", "listener", &listener.unknown)?;
    Fault::check_fields("UnsupportedValue", "tls.options", &listener.tls.options)
}
