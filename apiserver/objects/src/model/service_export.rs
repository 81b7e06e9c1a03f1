//! Validates `ServiceExport` objects of the Multi-Cluster Services API (KEP-1645).

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};

use k8s_openapi::apimachinery::pkg::apis::meta::v1::ObjectMeta;
use landbridge_kvstore_schema::{ExportedService, IpFamily, Keyspace, NamespacedName};
use serde::Deserialize;
use serde_json::Value;

use super::addresses::ClusterCidrs;
use super::fields::{FieldError, FieldPath, Warnings, namespaced_name};
use super::policy::parse;
use super::{ClusterIps, Objects, RequestedAddress, Service};

/// The creation time of an export without a `creationTimestamp`, relative to the Unix epoch. It is
/// the start of the year 9000, so such an export is younger than any export with a timestamp.
const WITHOUT_TIMESTAMP: Duration = Duration::from_hours(61_623_720);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServiceExport {
    /// The name of the export and of its Service.
    pub name: NamespacedName,
    pub uid: Option<String>,
    pub generation: Option<i64>,
    pub created: SystemTime,
    /// Whether any controller has written conditions to the status of the `ServiceExport`.
    pub has_status: bool,
    spec: ExportSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase", deny_unknown_fields)]
struct ExportSpec {
    exported_labels: BTreeMap<String, String>,
    exported_annotations: BTreeMap<String, String>,
}

/// Why a service is not exported.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum InvalidExport {
    #[error("there is no Service with its name; create one")]
    NoService,
    #[error("its Service has the type ExternalName; use ClusterIP")]
    InvalidServiceType,
    #[error(
        "its namespace is hidden from other clusters; remove the annotation clustermesh.cilium.io/global"
    )]
    NamespaceNotGlobal,
    #[error("other clusters would refuse it: {0}")]
    InvalidService(String),
}

impl InvalidExport {
    /// Returns the reason for the export's `Valid` condition.
    pub const fn reason(&self) -> &'static str {
        match self {
            Self::NoService => "NoService",
            Self::InvalidServiceType => "InvalidServiceType",
            Self::NamespaceNotGlobal => "NamespaceNotGlobal",
            Self::InvalidService(_) => "InvalidService",
        }
    }
}

impl ServiceExport {
    /// Validates a Kubernetes `ServiceExport` object.
    ///
    /// # Errors
    /// [`FieldError`] with the first invalid field.
    pub fn from_kubernetes(object: &Value, _: &mut Warnings) -> Result<Self, FieldError> {
        let metadata: ObjectMeta = parse(&FieldPath::of(&["metadata"]), &object["metadata"])?;
        let spec: Option<ExportSpec> = parse(&FieldPath::of(&["spec"]), &object["spec"])?;
        let created = metadata
            .creation_timestamp
            .as_ref()
            .and_then(|time| u64::try_from(time.0.as_second()).ok());

        Ok(Self {
            name: namespaced_name(&metadata)?,
            uid: metadata.uid,
            generation: metadata.generation,
            created: SystemTime::UNIX_EPOCH
                + created.map_or(WITHOUT_TIMESTAMP, Duration::from_secs),
            has_status: !object["status"]["conditions"][0].is_null(),
            spec: spec.unwrap_or_default(),
        })
    }

    /// Builds the record that announces this exported service to other clusters.
    ///
    /// # Errors
    /// [`InvalidExport`] if the Service is missing or cannot be exported.
    pub fn record(
        &self,
        objects: &Objects,
        keyspace: &Keyspace,
        cidrs: &ClusterCidrs,
    ) -> Result<ExportedService, InvalidExport> {
        let service = objects
            .services
            .get(&self.name)
            .ok_or(InvalidExport::NoService)?;
        if service.cluster_ips == ClusterIps::EXTERNAL_NAME {
            return Err(InvalidExport::InvalidServiceType);
        }
        if !objects.is_global(&self.name.namespace) {
            return Err(InvalidExport::NamespaceNotGlobal);
        }

        let mut record = ExportedService {
            name: self.name.clone(),
            created: self.created,
            labels: self.spec.exported_labels.clone(),
            annotations: self.spec.exported_annotations.clone(),
            properties: (*service.properties).clone(),
        };
        if !objects.has_control_plane {
            // Without Kubernetes, nothing fills in the Service's `spec.ipFamilies`, so use the
            // families in which the service gets a cluster IP.
            record.properties.ip_families = assigned_families(service, cidrs);
        }

        // Encode the export and decode it as a peer would, so that this cluster never uses an
        // export that its peers reject or read differently.
        let decoded_record =
            ExportedService::decode(keyspace, &self.name, &record.encode(keyspace));
        decoded_record.map_err(|error| InvalidExport::InvalidService(error.rejection.to_string()))
    }
}

/// Returns the IP families for which a service in a standalone cluster gets a cluster IP.
fn assigned_families(service: &Service, cidrs: &ClusterCidrs) -> Vec<IpFamily> {
    let ips = if cidrs.services.is_some() {
        service.cluster_ips
    } else {
        service.cluster_ips.in_ipv6_cluster()
    };

    let mut families = Vec::new();
    if ips.ipv4 != RequestedAddress::None && cidrs.services.is_some() {
        families.push(IpFamily::V4);
    }
    if ips.ipv6 != RequestedAddress::None && cidrs.services6.is_some() {
        families.push(IpFamily::V6);
    }
    families
}
