//! Validates `CiliumL2AnnouncementPolicy`, and decides which nodes announce an address with ARP and NDP.

use std::collections::BTreeSet;
use std::net::IpAddr;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{InterfacePattern, L2Announcer, ObjectName, Selector};
use serde::Deserialize;
use serde_json::Value;

use super::LoadBalancerPool;
use crate::model::fields::{FieldError, FieldPath, Warnings, object_name};
use crate::model::policy::{LabelSelector, parse};
use crate::model::{Objects, Service};

/// A validated `CiliumL2AnnouncementPolicy`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct L2Policy {
    pub name: ObjectName,
    /// Selects services by their [labels and name](Service::labels_with_name).
    pub service_selector: Selector,
    pub announcer: L2Announcer,
    pub has_load_balancer_ips: bool,
    pub has_external_ips: bool,
}

/// The nodes that may announce an address with ARP and NDP.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Announcers {
    None,
    All,
    /// The nodes and interfaces that any of these policies selects.
    Selected(BTreeSet<L2Announcer>),
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct Spec {
    service_selector: Option<LabelSelector>,
    node_selector: Option<LabelSelector>,
    #[serde(rename = "loadBalancerIPs", default)]
    load_balancer_ips: bool,
    #[serde(rename = "externalIPs", default)]
    external_ips: bool,
    interfaces: Option<Vec<String>>,
}

impl L2Policy {
    /// # Errors
    /// [`FieldError`] if any field is invalid.
    pub fn from_kubernetes(object: &Value, warnings: &mut Warnings) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let path = FieldPath::of(&["spec"]);
        let spec: Spec = parse(&path, &object["spec"])?;

        if !spec.load_balancer_ips && !spec.external_ips {
            warnings.push(path.error("the policy announces nothing, set loadBalancerIPs: true"));
        }

        let services = spec.service_selector.unwrap_or_default();
        let nodes = spec.node_selector.unwrap_or_default();
        let interfaces = spec.interfaces.unwrap_or_default();
        Ok(Self {
            name: object_name(&metadata)?,
            service_selector: services.read_for_objects(&path.field("serviceSelector"))?,
            announcer: L2Announcer {
                nodes: nodes.read_for_objects(&path.field("nodeSelector"))?,
                interfaces: read_interfaces(&path.field("interfaces"), &interfaces)?,
            },
            has_load_balancer_ips: spec.load_balancer_ips,
            has_external_ips: spec.external_ips,
        })
    }

    pub fn selects(&self, service: &Service) -> bool {
        self.service_selector
            .selects_object(&service.labels_with_name())
    }

    /// Returns why the policy cannot have any effect in a cluster with these `objects`.
    pub fn problem(&self, objects: &Objects) -> Option<&'static str> {
        let mut nodes = objects.nodes.values();
        let has_node = nodes.any(|node| self.announcer.nodes.selects_object(&node.labels));
        (!has_node).then_some(
            "its nodeSelector matches no node; label the nodes that should announce the addresses",
        )
    }
}

impl Announcers {
    /// Returns the nodes that may announce `address`, which `service` has from a pool.
    ///
    /// If no policy selects the service, only an address from the pool in the `settings` is announced.
    /// The addresses of pool objects need a policy, as in Cilium.
    pub fn of(
        service: &Service,
        address: IpAddr,
        settings: &LoadBalancerPool,
        objects: &Objects,
    ) -> Self {
        let policies = objects.l2_policies.values();
        let policies =
            policies.filter(|policy| policy.has_load_balancer_ips && policy.selects(service));

        match Self::selected_by(policies.map(|policy| &policy.announcer)) {
            Self::None if settings.contains(address) => Self::All,
            announcers => announcers,
        }
    }

    /// Returns the nodes that may announce the `externalIPs` of `service`.
    pub fn of_external_ips(service: &Service, objects: &Objects) -> Self {
        let policies = objects.l2_policies.values();
        let policies = policies.filter(|policy| policy.has_external_ips && policy.selects(service));
        Self::selected_by(policies.map(|policy| &policy.announcer))
    }

    fn selected_by<'a>(announcers: impl Iterator<Item = &'a L2Announcer>) -> Self {
        let announcers: BTreeSet<L2Announcer> = announcers.cloned().collect();

        if announcers.is_empty() {
            Self::None
        } else if announcers.contains(&L2Announcer::default()) {
            Self::All
        } else {
            Self::Selected(announcers)
        }
    }
}

fn read_interfaces(
    path: &FieldPath,
    texts: &[String],
) -> Result<BTreeSet<InterfacePattern>, FieldError> {
    let read = |(index, text): (usize, &String)| {
        InterfacePattern::new(text).map_err(|error| path.index(index).regex_error(text, &error))
    };
    texts.iter().enumerate().map(read).collect()
}
