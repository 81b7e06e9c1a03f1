//! An apiserver in the test process, for a cluster with one node.

use std::fs;
use std::path::PathBuf;
use std::time::{Duration, SystemTime};

use clap::Parser;
use landbridge_api::admin::admin_client::AdminClient;
use landbridge_api::admin::{
    AddPeerRequest, ConfirmPeerRequest, DescribeClusterRequest, DescribeClusterResponse,
    GetStatusRequest, GetStatusResponse, RequestCertificateRequest, SignCertificateRequest,
};
use landbridge_apiserver::config::{Config, ServeArgs};
use landbridge_apiserver::serve::Apiserver;
use landbridge_kvstore_client::{ClientOptions, KvClient, TlsFiles};
use landbridge_kvstore_schema::{ClusterName, Epoch};
use landbridge_lab::{unused_port, wait_until_async};
use landbridge_pki::Pki;
use landbridge_pki::user::User;
use tempfile::TempDir;
use tokio::sync::oneshot;
use tokio::task::JoinHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

pub(crate) struct Cluster {
    pub(crate) name: &'static str,
    pub(crate) args: ServeArgs,
    pub(crate) admin: AdminClient<Channel>,
    pub(crate) store: KvClient,
    dir: TempDir,
    running: Option<(oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>)>,
}

impl Cluster {
    /// Starts the cluster `name` with this ID, the pod CIDR `10.<id>.0.0/16` and a node `<name>1`.
    pub(crate) async fn start(name: &'static str, id: u8) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let port = unused_port();
        let join_port = unused_port();
        let flags = format!(
            "serve --cluster {name} --cluster-id {id} --pod-cidr 10.{id}.0.0/16 \
             --service-cidr 10.96.0.0/16 --external-ips true \
             --mcs-api false --sync-endpoint-slices false \
             --listen 127.0.0.1:{port} --advertise https://127.0.0.1:{port} \
             --join-listen 127.0.0.1:{join_port} --status-address 127.0.0.1:0"
        );
        let mut args = ServeArgs::try_parse_from(flags.split(' ')).unwrap();
        args.cluster.manifests = Some(dir.path().join("manifests"));
        args.store.data_dir = dir.path().join("data");
        args.admin.admin_socket = dir.path().join("admin.sock");
        args.admin.reader_socket = Some(dir.path().join("reader.sock"));

        let manifests = dir.path().join("manifests");
        fs::create_dir(&manifests).unwrap();
        let node = |number: u8| {
            format!(
                "apiVersion: v1\nkind: Node\nmetadata: {{name: {name}{number}}}\nspec: {{podCIDR: \
                 10.{id}.{number}.0/24}}\nstatus: {{addresses: [{{type: InternalIP, address: \
                 172.30.{id}.{number}}}]}}\n"
            )
        };
        fs::write(manifests.join("node1.yaml"), node(1)).unwrap();
        fs::write(manifests.join("shop.yaml"), shop(name, id)).unwrap();
        let running = run(&args).await;
        let socket = format!("unix:{}", args.admin.admin_socket.display());
        let admin = AdminClient::connect(socket).await.unwrap();
        let store = store(&dir, &args, name, &format!("admin-{name}"));
        Self {
            name,
            args,
            admin,
            store,
            dir,
            running: Some(running),
        }
    }

    pub(crate) async fn stop(&mut self) {
        let (stop, task) = self.running.take().unwrap();
        let _ = stop.send(());
        task.await.unwrap().unwrap();
    }

    pub(crate) async fn restart(&mut self) {
        self.running = Some(run(&self.args).await);
        let socket = format!("unix:{}", self.args.admin.admin_socket.display());
        self.admin = AdminClient::connect(socket).await.unwrap();
    }

    /// A client of the store with a certificate for `user`.
    pub(crate) fn store_as(&self, user: &str) -> KvClient {
        store(&self.dir, &self.args, self.name, user)
    }

    /// A client of the store with a certificate for `user`, which connects through a relay at `url`.
    pub(crate) fn relayed_store_as(&self, user: &str, url: String) -> KvClient {
        let mut args = self.args.clone();
        args.store.advertise = vec![url];
        store(&self.dir, &args, self.name, user)
    }

    pub(crate) fn key_file(&self, peer: &str) -> PathBuf {
        self.args
            .store
            .data_dir
            .join("peers")
            .join(peer)
            .join("key.pem")
    }

    pub(crate) fn manifest(&self, name: &str) -> PathBuf {
        self.dir.path().join("manifests").join(name)
    }

    pub(crate) async fn describe(&mut self) -> DescribeClusterResponse {
        let description = wait_until_async("a description", async || {
            self.admin.describe_cluster(DescribeClusterRequest {}).await
        })
        .await
        .into_inner();

        assert!(
            !description.nodes.is_empty(),
            "peers would refuse all nodes"
        );
        description
    }

    pub(crate) async fn status(&mut self) -> GetStatusResponse {
        self.admin
            .get_status(GetStatusRequest::default())
            .await
            .unwrap()
            .into_inner()
    }

    /// Returns all records under `prefix`, except epochs, which differ in each store.
    pub(crate) async fn list(&self, prefix: &str) -> Vec<(String, Vec<u8>)> {
        let records = self.store.list(prefix).await.unwrap().key_values;
        records
            .into_iter()
            .filter(|record| !is_epoch(&record.key))
            .map(|record| (record.key, record.value.to_vec()))
            .collect()
    }

    pub(crate) async fn keys(&self, prefix: &str) -> Vec<String> {
        self.list(prefix)
            .await
            .into_iter()
            .map(|(key, _)| key)
            .collect()
    }

    /// Requests a client certificate for the store of `peer`, and has `peer` sign it.
    pub(crate) async fn certificate_from(&mut self, peer: &mut Cluster) -> String {
        let request = RequestCertificateRequest {
            peer: peer.name.to_owned(),
        };
        let certificate_request = self
            .admin
            .request_certificate(request)
            .await
            .unwrap()
            .into_inner()
            .certificate_request;
        let request = SignCertificateRequest {
            is_lasting: false,
            peer: self.name.to_owned(),
            certificate_request,
        };
        peer.admin
            .sign_certificate(request)
            .await
            .unwrap()
            .into_inner()
            .certificate
    }

    /// Adds `peer`, which expires after `timeout_seconds` unless it is confirmed.
    pub(crate) async fn add(
        &mut self,
        peer: &mut Cluster,
        timeout_seconds: u32,
    ) -> Result<i64, Status> {
        let request = AddPeerRequest {
            certificate: self.certificate_from(peer).await,
            peer: Some(peer.describe().await),
            confirm_within_seconds: timeout_seconds,

            ..AddPeerRequest::default()
        };
        Ok(self.admin.add_peer(request).await?.into_inner().revision)
    }

    pub(crate) async fn confirm(&mut self, peer: &str) -> Result<(), Code> {
        let request = ConfirmPeerRequest {
            peer: peer.to_owned(),
            allow_flows: None,
        };
        self.admin
            .confirm_peer(request)
            .await
            .map(|_| ())
            .map_err(|status| status.code())
    }

    /// Waits until all records of `peer` are copied.
    pub(crate) async fn wait_until_synced(&mut self, peer: &str) {
        let admin = self.admin.clone();
        wait_until_async("the peer is synced", async || {
            let status = admin
                .clone()
                .get_status(GetStatusRequest::default())
                .await
                .ok()?
                .into_inner();
            status
                .peers
                .iter()
                .find(|known| known.name == peer && known.state == "synced")
                .map(|_| ())
        })
        .await;
    }
}

/// Connects two clusters, and waits until each has the records of the other one.
pub(crate) async fn connect(one: &mut Cluster, other: &mut Cluster) {
    one.add(other, 60).await.unwrap();
    other.add(one, 60).await.unwrap();
    one.confirm(other.name).await.unwrap();
    other.confirm(one.name).await.unwrap();
    one.wait_until_synced(other.name).await;
    other.wait_until_synced(one.name).await;
}

async fn run(args: &ServeArgs) -> (oneshot::Sender<()>, JoinHandle<anyhow::Result<()>>) {
    let (stop, stopped) = oneshot::channel::<()>();
    let config = Config::try_from(args.clone()).unwrap();
    let apiserver = Box::pin(Apiserver::start(config)).await.unwrap();
    let shutdown = async {
        let _ = stopped.await;
    };
    (stop, tokio::spawn(apiserver.run_until(shutdown)))
}

fn store(dir: &TempDir, args: &ServeArgs, name: &str, user: &str) -> KvClient {
    let cluster = ClusterName::new(name).unwrap();
    let pki = Pki::load(
        &args.store.data_dir.join("pki"),
        &cluster,
        SystemTime::now(),
    )
    .unwrap();
    let issued = pki
        .issue_client(&User::parse(&cluster, user).unwrap(), SystemTime::now())
        .unwrap();
    let out = dir.path().join(user);
    fs::create_dir_all(&out).unwrap();
    issued.write_to(&out).unwrap();
    let [ca, certificate, key] = ["ca.crt", "client.crt", "client.key"].map(|name| out.join(name));
    let tls = TlsFiles {
        ca,
        certificate,
        key,
        server_name: None,
    };
    let endpoints = args.store.advertise.clone();
    KvClient::new(ClientOptions {
        endpoints,
        tls: Some(tls),
        request_timeout: Duration::from_secs(5),
    })
    .unwrap()
}

/// Manifests of a global service with one pod.
fn shop(name: &str, id: u8) -> String {
    format!(
        "apiVersion: v1\nkind: Namespace\nmetadata: {{name: shop}}\n---\n\
         apiVersion: v1\nkind: Pod\nmetadata: {{name: cart, namespace: shop, labels: {{app: cart}}}}\n\
         spec:\n  nodeName: {name}1\n  containers: [{{name: c, image: i, ports: [{{containerPort: 80}}]}}]\n\
         status:\n  phase: Running\n  podIP: 10.{id}.1.7\n  podIPs: [{{ip: 10.{id}.1.7}}]\n\
         \x20 conditions: [{{type: Ready, status: \"True\"}}]\n---\n\
         apiVersion: v1\nkind: Service\nmetadata:\n  name: cart\n  namespace: shop\n\
         \x20 annotations: {{service.cilium.io/global: \"true\"}}\n\
         spec: {{selector: {{app: cart}}, ports: [{{name: http, port: 80}}]}}\n"
    )
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if let Some((_, task)) = self.running.take() {
            task.abort();
        }
    }
}

pub(crate) fn is_epoch(key: &str) -> bool {
    key == Epoch::KEY || Epoch::peer_of(key).is_some()
}
