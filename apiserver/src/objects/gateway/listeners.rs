//! Checks the listeners of a Gateway and of its `ListenerSets`, and finds their conflicts.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use landbridge_kvstore_schema::{
    self as schema, ListenerProtocol, NamespacedName, Protocol, RoutingKey,
};
use serde_json::{Value, json};

use super::references::{References, Referrer};
use super::service::{PlannedGateway, service_name};
use super::status::{Fault, Status, condition, with_reason};
use super::types::{ClientValidation, FromNamespaces, Gateway, GatewaySpec, Listener, ListenerSet};
use super::{GROUP, Plan};
use crate::objects::Kind;
use crate::objects::budgets::{Cost, Resource};

const INSECURE_FALLBACK: &str = "AllowInsecureFallback";

pub(super) struct ResolvedGateway<'a> {
    source: &'a Arc<Gateway>,
    /// Why it gets no Service and no pods.
    obstacle: Option<Fault>,
    /// Whatever its listeners are.
    pub(super) accepted: Result<(), Fault>,
    client_certificate: Result<Option<String>, Fault>,
    pub(super) listeners: Vec<ResolvedListener<'a>>,
    /// The oldest first. One that is not allowed has no listeners.
    pub(super) sets: Vec<(&'a ListenerSet, Option<Vec<ResolvedListener<'a>>>)>,
}

pub(super) struct ResolvedListener<'a> {
    pub(super) source: &'a Listener,
    /// `None` for an unsupported protocol, and beyond the budget of the namespace.
    pub(super) record: Option<schema::Listener>,
    /// Of the routes that it takes.
    pub(super) kinds: Vec<Kind>,
    pub(super) attached_routes: u32,
    accepted: Result<(), Fault>,
    keys: Result<(), Fault>,
    other_references: Result<(), Fault>,
}

/// Whether a name is lower case, and a wildcard at most in its first label.
pub(super) fn is_hostname(name: &str) -> bool {
    let is_label = |label: &str| {
        !label.is_empty()
            && label
                .bytes()
                .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9' | b'-'))
    };
    name.len() <= 253
        && name
            .strip_prefix("*.")
            .unwrap_or(name)
            .split('.')
            .all(is_label)
}

impl<'a> ResolvedGateway<'a> {
    /// `class` says whether its class is accepted.
    pub(super) fn new(
        source: &'a Arc<Gateway>,
        class: Result<(), Fault>,
        obstacle: Option<Fault>,
        references: &mut References<'a>,
    ) -> Self {
        let (spec, own) = (&source.spec, (Kind::Gateway, &source.name.namespace));
        let mut listeners: Vec<_> = spec
            .listeners
            .iter()
            .map(|one| ResolvedListener::new(one, (own, ""), source, references))
            .collect();
        let mut taken = Vec::new();
        mark_conflicts(&mut listeners, &mut taken);
        let is_child = |set: &&Arc<ListenerSet>| {
            let parent = &set.spec.parent_ref;
            parent.kind((GROUP, "Gateway")) == (GROUP, "Gateway")
                && parent.target(&set.name.namespace).as_ref() == Some(&source.name)
        };
        let mut children: Vec<_> = references
            .objects
            .listener_sets
            .values()
            .filter(is_child)
            .collect();
        children.sort_by_key(|set| set.age());
        let mut sets = Vec::new();
        for set in children {
            let is_allowed = references.admits(
                &spec.allowed_listeners.namespaces,
                FromNamespaces::None,
                [own.1, &set.name.namespace],
            );
            let (owner, prefix) = (
                (Kind::ListenerSet, &set.name.namespace),
                format!("{}/", set.name),
            );
            let resolve = |one| ResolvedListener::new(one, (owner, &prefix), source, references);
            let mut listeners: Option<Vec<_>> =
                is_allowed.then(|| set.spec.listeners.iter().map(resolve).collect());
            mark_conflicts(listeners.as_deref_mut().unwrap_or_default(), &mut taken);
            sets.push((&**set, listeners));
        }
        let client_certificate = spec.tls.backend.client_certificate_ref.as_ref();
        let client_certificate = client_certificate
            .map(|one| {
                references.certificates(
                    own,
                    (one, Kind::Secret),
                    ["InvalidClientCertificateRef"; 2],
                )
            })
            .transpose();
        let accepted = obstacle
            .clone()
            .map_or(class, Err)
            .and_then(|()| check_spec(spec));
        Self {
            source,
            obstacle,
            accepted,
            client_certificate,
            listeners,
            sets,
        }
    }

    /// Adds its record, and the status of its `ListenerSets`.
    pub(super) fn finish(self, plan: &mut Plan) -> PlannedGateway {
        let (name, mut attached_sets) = (&self.source.name, 0);
        for (set, listeners) in &self.sets {
            let accepted = match (&self.accepted, listeners) {
                (_, None) => Err(Fault::new(
                    "NotAllowed",
                    format!("Gateway {name} does not allow it; set allowedListeners there"),
                )),
                (Err(_), _) => Err(Fault::new(
                    "ParentNotAccepted",
                    format!("Gateway {name} is not accepted"),
                )),
                (Ok(()), Some(listeners))
                    if listeners.iter().any(|one| one.programmed().is_ok()) =>
                {
                    Ok(())
                }
                (Ok(()), Some(_)) => Err(Fault::new(
                    "ListenersNotValid",
                    "none of its listeners is valid",
                )),
            };
            attached_sets += u32::from(accepted.is_ok());
            let listeners: Vec<_> = listeners
                .iter()
                .flatten()
                .map(ResolvedListener::status)
                .collect();
            let conditions = ["Accepted", "Programmed"].map(|name| condition(name, &accepted));
            plan.statuses.push(Status::new(
                Kind::ListenerSet,
                set,
                json!({"conditions": conditions, "listeners": listeners}),
            ));
        }
        let all = || {
            self.listeners.iter().chain(
                self.sets
                    .iter()
                    .flat_map(|(_, listeners)| listeners.iter().flatten()),
            )
        };
        // Also those that do not work now, so that the Gateway keeps its address.
        let ports = all()
            .filter_map(|one| one.record.as_ref())
            .filter(|_| self.obstacle.is_none());
        let ports = ports.map(|one| {
            (
                if one.protocol == ListenerProtocol::Udp {
                    Protocol::Udp
                } else {
                    Protocol::Tcp
                },
                one.port,
            )
        });
        let ports: BTreeSet<_> = ports
            .filter_map(|(protocol, port)| Some((port.try_into().ok()?, protocol)))
            .collect();
        if !ports.is_empty() {
            let working = all().filter(|one| self.accepted.is_ok() && one.programmed().is_ok());
            let record = schema::Gateway {
                service: service_name(name).name.to_string(),
                listeners: working.filter_map(|one| one.record.clone()).collect(),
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
        let status = json!({"conditions": conditions, "listeners": listeners, "attachedListenerSets": attached_sets});
        PlannedGateway {
            source: Arc::clone(self.source),
            ports,
            accepted,
            status,
        }
    }

    /// Returns whether it is accepted, and all conditions except `Programmed`.
    fn conditions(&self) -> (Result<(), Fault>, Vec<Value>) {
        let invalid: Vec<_> = self
            .listeners
            .iter()
            .filter(|one| one.accepted.is_err())
            .map(|one| one.source.name.as_str())
            .collect();
        let of_listeners = Fault::new(
            "ListenersNotValid",
            format!("these listeners are not valid: {}", invalid.join(", ")),
        );
        let accepted = self
            .accepted
            .clone()
            .and(if invalid.len() < self.listeners.len() {
                Ok(())
            } else {
                Err(of_listeners.clone())
            });
        let first = if accepted.is_ok() && !invalid.is_empty() {
            with_reason("Accepted", true, &of_listeners)
        } else {
            condition("Accepted", &accepted)
        };
        let unresolved = self.listeners.iter().find(|one| one.references().is_err());
        let unresolved = unresolved.map(|one| {
            Fault::new(
                "ListenersNotResolved",
                format!("listener {} has an invalid reference", one.source.name),
            )
        });
        let references = self
            .client_certificate
            .clone()
            .and(unresolved.map_or(Ok(()), Err));
        let frontend = &self.source.spec.tls.frontend;
        let validations = frontend
            .per_port
            .iter()
            .map(|one| &one.tls)
            .chain([&frontend.default]);
        let is_insecure = validations
            .flat_map(|tls| &tls.validation)
            .any(|one| one.mode.as_deref() == Some(INSECURE_FALLBACK));
        let insecure = Fault::new("ConfigurationChanged", "clients need no valid certificate");
        let insecure =
            is_insecure.then(|| with_reason("InsecureFrontendValidationMode", true, &insecure));
        (
            accepted,
            [first, condition("ResolvedRefs", &references)]
                .into_iter()
                .chain(insecure)
                .collect(),
        )
    }

    pub(super) fn name(&self) -> &'a NamespacedName {
        &self.source.name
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

/// Those of earlier owners in `taken` win. Among those of one owner, none does.
fn mark_conflicts(listeners: &mut [ResolvedListener<'_>], taken: &mut Vec<schema::Listener>) {
    let conflict = |one: &schema::Listener, other: &schema::Listener| {
        let [is_udp, has_tls] = [
            |of: ListenerProtocol| of == ListenerProtocol::Udp,
            ListenerProtocol::has_tls,
        ];
        let port = one.port;
        if one.name == other.name
            || port != other.port
            || is_udp(one.protocol) != is_udp(other.protocol)
        {
            None
        } else if one.protocol != other.protocol
            && !(has_tls(one.protocol) && has_tls(other.protocol))
        {
            Some(Fault::new(
                "ProtocolConflict",
                format!(
                    "listener {} has port {port} with another protocol",
                    other.name
                ),
            ))
        } else {
            let message = format!(
                "listener {} has port {port} with the same hostname",
                other.name
            );
            (one.hostname == other.hostname).then(|| Fault::new("HostnameConflict", message))
        }
    };
    let mut mark = |rivals: &[schema::Listener]| {
        for ResolvedListener {
            record, accepted, ..
        } in listeners.iter_mut().filter(|one| one.accepted.is_ok())
        {
            *accepted = record
                .as_ref()
                .and_then(|one| rivals.iter().find_map(|other| conflict(one, other)))
                .map_or(Ok(()), Err);
        }
        listeners
            .iter()
            .filter(|one| one.accepted.is_ok())
            .filter_map(|one| one.record.clone())
            .collect::<Vec<_>>()
    };
    let left = mark(taken);
    taken.extend(mark(&left));
}

impl<'a> ResolvedListener<'a> {
    /// `prefix` makes its name unique in the Gateway.
    fn new(
        source: &'a Listener,
        (owner, prefix): (Referrer<'_>, &str),
        gateway: &Gateway,
        references: &mut References<'_>,
    ) -> Self {
        let mut this = Self {
            source,
            record: None,
            kinds: Vec::new(),
            attached_routes: 0,
            accepted: Ok(()),
            keys: Ok(()),
            other_references: Ok(()),
        };
        let (protocol, kinds): (_, &[Kind]) = match (
            source.protocol.as_str(),
            source.tls.mode.as_deref().unwrap_or("Terminate"),
        ) {
            ("HTTP", _) => (ListenerProtocol::Http, &[Kind::HttpRoute, Kind::GrpcRoute]),
            ("HTTPS", "Terminate") => {
                (ListenerProtocol::Https, &[Kind::HttpRoute, Kind::GrpcRoute])
            }
            ("TLS", "Terminate") => (ListenerProtocol::Tls, &[Kind::TlsRoute]),
            ("TLS", "Passthrough") => (ListenerProtocol::TlsPassthrough, &[Kind::TlsRoute]),
            ("TCP", _) => (ListenerProtocol::Tcp, &[Kind::TcpRoute]),
            ("UDP", _) => (ListenerProtocol::Udp, &[Kind::UdpRoute]),
            (other, _) => {
                let message = format!(
                    "the protocol {other:?} is not supported like this; use HTTP, HTTPS, TLS, TCP or UDP"
                );
                this.accepted = Err(Fault::new("UnsupportedProtocol", message));
                return this;
            }
        };
        if let Err(error) = references.budgets.charge(owner.1, &cost_of(protocol)) {
            this.accepted = Err(error.into());
            return this;
        }

        let wanted = source.allowed_routes.kinds.iter().map(|one| {
            let found = kinds.iter().find(|kind| {
                (one.group.as_deref().unwrap_or(GROUP), &*one.kind) == (GROUP, kind.name())
            });
            found.copied().ok_or_else(|| {
                Fault::new(
                    "InvalidRouteKinds",
                    format!(
                        "{} takes no {}; use {}",
                        source.protocol,
                        one.kind,
                        kinds[0].name()
                    ),
                )
            })
        });
        let wanted: Vec<_> = wanted.collect();
        this.kinds = if wanted.is_empty() {
            kinds.to_vec()
        } else {
            wanted.iter().flatten().copied().collect()
        };
        this.other_references = wanted.into_iter().try_for_each(|kind| kind.map(drop));
        this.accepted = check_listener(source);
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
            let reasons = ["InvalidCertificateRef"; 2];
            match source
                .tls
                .certificate_refs
                .iter()
                .map(|one| references.certificates(owner, (one, Kind::Secret), reasons))
                .collect()
            {
                Ok(names) => record.certificates = names,
                Err(fault) => this.keys = Err(fault),
            }
            if source.tls.certificate_refs.is_empty() {
                this.keys = Err(Fault::new(
                    reasons[0],
                    "it has no certificate; name a Secret in tls.certificateRefs",
                ));
            }
            let frontend = &gateway.spec.tls.frontend;
            let of_port = frontend
                .per_port
                .iter()
                .find(|one| one.port == source.port)
                .map_or(&frontend.default, |one| &one.tls);
            if let Some(validation) = &of_port.validation {
                record.accepts_any_client = validation.mode.as_deref() == Some(INSECURE_FALLBACK);
                record.client_cas = this.client_cas(
                    validation,
                    (Kind::Gateway, &gateway.name.namespace),
                    references,
                );
            }
        }
        this.record = Some(record);
        this
    }

    /// Returns those that clients need. If there should be some and none is valid, the listener is not accepted.
    fn client_cas(
        &mut self,
        validation: &ClientValidation,
        owner: Referrer<'_>,
        references: &mut References<'_>,
    ) -> Vec<String> {
        let (reasons, mut names) = (
            ["InvalidCACertificateKind", "InvalidCACertificateRef"],
            Vec::new(),
        );
        for reference in &validation.ca_certificate_refs {
            match references.certificates(owner, (reference, Kind::ConfigMap), reasons) {
                Ok(name) => names.push(name),
                Err(fault) => self.other_references = Err(fault),
            }
        }
        if names.is_empty() {
            self.accepted = Err(Fault::new(
                "NoValidCACertificate",
                "no CA for the certificates of clients is valid",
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
        let results = [
            ("Accepted", self.accepted.clone()),
            ("Programmed", self.programmed()),
            ("ResolvedRefs", self.references()),
        ];
        let conditions: Vec<_> = results
            .iter()
            .map(|(name, result)| condition(name, result))
            .chain([conflicted])
            .collect();
        let kinds: Vec<_> = self
            .kinds
            .iter()
            .map(|kind| json!({"group": GROUP, "kind": kind.name()}))
            .collect();
        json!({"name": self.source.name, "supportedKinds": kinds, "attachedRoutes": self.attached_routes, "conditions": conditions})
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
