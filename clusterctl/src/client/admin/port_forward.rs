//! Reaches the admin API in the apiserver's pod through the Kubernetes API, and logs in; see [`login`].

use std::sync::Arc;

use anyhow::{Context as _, anyhow, ensure};
use k8s_openapi::api::authentication::v1::{TokenRequest, TokenRequestSpec};
use k8s_openapi::api::core::v1::{ConfigMap, Pod, ServiceAccount};
use kube::api::{ListParams, PostParams};
use kube::{Api, Client, ResourceExt as _};
use landbridge_api::certificates::{AUDIENCE, CA_CONFIG_MAP};
use landbridge_api::login;
use landbridge_output::escaped;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, ServerName};
use rustls::{ClientConfig, RootCertStore};
use tokio::io::{
    AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader, DuplexStream,
};
use tokio_rustls::TlsConnector;

use super::Connection;
use crate::client::kubernetes::is_pod_ready;
use crate::client::kubernetes::{NotInstalled, api_error, namespace_of};

/// The name of the apiserver's `ClusterRoleBinding` in the Helm chart.
const BINDING: &str = "landbridge-apiserver";
/// The shortest token lifetime that Kubernetes allows. Each token is used for a single login.
const TOKEN_SECONDS: i64 = 600;

/// The pod of a running apiserver.
#[derive(Clone)]
pub(crate) struct ApiserverPod {
    client: Client,
    namespace: String,
    name: String,
}

impl ApiserverPod {
    /// Finds a running apiserver pod. Fails with [`NotInstalled`] if the cluster has no Landbridge.
    pub(super) async fn find(client: Client) -> anyhow::Result<Self> {
        let Some(namespace) = namespace_of(&client, BINDING).await? else {
            // Landbridge is not installed, so let the error say whether Cilium is. Ignore a failure
            // of that lookup, because the user may not be allowed to read Cilium's
            // `ClusterRoleBinding`.
            return Err(NotInstalled {
                cilium: namespace_of(&client, "cilium").await.unwrap_or_default(),
            }
            .into());
        };

        let selector = ListParams::default()
            .labels("app.kubernetes.io/name=landbridge-apiserver")
            .fields("status.phase=Running");
        let pods = Api::<Pod>::namespaced(client.clone(), &namespace)
            .list(&selector)
            .await
            .map_err(api_error)?;

        // Prefer a ready apiserver pod, because an unready pod may still be waiting for the other
        // apiserver replicas.
        let running_pods = pods
            .into_iter()
            .filter(|pod| pod.metadata.deletion_timestamp.is_none());
        let pod = running_pods.max_by_key(is_pod_ready).context(
            "no landbridge-apiserver pod is running: use `clusterctl install --wait`, or look at its deployment",
        )?;
        Ok(Self {
            client,
            namespace,
            name: pod.name_any(),
        })
    }

    /// Opens a TLS connection through a port-forward, and logs in with a service account token.
    pub(super) async fn connect(&self) -> anyhow::Result<Box<dyn Connection>> {
        let (stream, tls, token) = tokio::try_join!(self.forward(), self.tls(), self.token())?;
        let stream = tls
            .connect(ServerName::try_from("localhost")?, stream)
            .await
            .map_err(|error| {
                anyhow!(
                    "pod {} does not serve the admin API ({error}); look at its log",
                    self.name
                )
            })?;

        let mut stream = BufReader::new(stream);
        stream.write_all(format!("{token}\n").as_bytes()).await?;
        stream.flush().await?;

        let mut answer = String::new();
        (&mut stream)
            .take(login::MAX_LINE_BYTES)
            .read_line(&mut answer)
            .await?;
        let answer = answer.trim_end();
        ensure!(
            answer == login::ACCEPTED,
            "the apiserver refuses the login: {}",
            escaped(answer)
        );
        Ok(Box::new(stream))
    }

    /// Forwards the pod's admin port until the returned stream is dropped.
    async fn forward(&self) -> anyhow::Result<DuplexStream> {
        let pods = Api::<Pod>::namespaced(self.client.clone(), &self.namespace);
        let mut forward = pods.portforward(&self.name, &[login::PORT]).await.map_err(|error| {
            anyhow!(
                "cannot forward a port of pod {} ({error}); you need the permission pods/portforward in namespace {}",
                self.name,
                self.namespace
            )
        })?;
        forward
            .take_stream(login::PORT)
            .context("the port-forward has no stream")
    }

    /// Returns a TLS connector that trusts the CA of the cluster.
    async fn tls(&self) -> anyhow::Result<TlsConnector> {
        let config_maps = Api::<ConfigMap>::namespaced(self.client.clone(), &self.namespace);
        let data = config_maps
            .get(CA_CONFIG_MAP)
            .await
            .map_err(api_error)?
            .data
            .unwrap_or_default();

        let mut roots = RootCertStore::empty();
        let certificates = data.get("ca.crt").map_or_default(String::as_bytes);
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(certificates).flatten());
        ensure!(
            !roots.is_empty(),
            "ConfigMap {CA_CONFIG_MAP} has no certificate; restart pod {}",
            self.name
        );

        let config = ClientConfig::builder_with_provider(Arc::new(landbridge_tls::provider()));
        let config = config
            .with_safe_default_protocol_versions()?
            .with_root_certificates(roots);
        Ok(Arc::new(config.with_no_client_auth()).into())
    }

    /// Requests a token for the admin service account, or for the reader account if that is forbidden.
    async fn token(&self) -> anyhow::Result<String> {
        let accounts = Api::<ServiceAccount>::namespaced(self.client.clone(), &self.namespace);
        let spec = TokenRequestSpec {
            audiences: vec![AUDIENCE.to_owned()],
            expiration_seconds: Some(TOKEN_SECONDS),
            bound_object_ref: None,
        };
        let request = TokenRequest {
            spec,
            ..TokenRequest::default()
        };

        let create = async |account| {
            accounts
                .create_token_request(account, &PostParams::default(), &request)
                .await
        };
        let response = match create(login::ADMIN_ACCOUNT).await {
            Err(kube::Error::Api(status)) if status.code == 403 => {
                create(login::READER_ACCOUNT).await
            }
            response => response,
        };

        let token_request = response.map_err(|error| match error {
            // The service account is missing, so suggest an upgrade of the installation.
            kube::Error::Api(status) if status.code == 404 => {
                anyhow!("{}: run `clusterctl upgrade`", escaped(&status.message))
            }
            error => api_error(error),
        })?;
        token_request
            .status
            .map(|status| status.token)
            .context("Kubernetes has returned no token")
    }
}
