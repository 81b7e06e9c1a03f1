//! Three replicas of the program: each serves the admin API, and another one takes over after a kill.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant, SystemTime};

use landbridge_api::admin::admin_client::AdminClient;
use landbridge_api::admin::{
    AddPeerRequest, ConfirmPeerRequest, DescribeClusterRequest, FinishCaReplacementRequest,
    GetStatusRequest, GetStatusResponse, RequestCertificateRequest, SignCertificateRequest,
    StartCaReplacementRequest,
};
use landbridge_api::faults::faults_client::FaultsClient;
use landbridge_api::faults::{Fault, InjectRequest, RemoveRequest, StoreLeader, fault::Target};
use landbridge_kvstore_schema::ClusterName;
use landbridge_lab::{unused_port, wait_until_async};
use landbridge_pki::Pki;
use tempfile::TempDir;
use tonic::transport::Channel;

use super::cluster::Cluster;

const NAMES: [&str; 3] = ["a1", "a2", "a3"];

/// The cluster paris.
struct Replicas {
    dir: TempDir,
    running: Vec<Option<Child>>,
    /// Ports for clients, and for the other replicas.
    ports: Vec<[u16; 2]>,
}

impl Drop for Replicas {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for (number, name) in NAMES.iter().enumerate() {
                eprintln!(
                    "{name}:\n{}",
                    fs::read_to_string(self.log(number)).unwrap_or_default()
                );
            }
        }
        for number in 0..self.running.len() {
            self.kill(number);
        }
    }
}

impl Replicas {
    async fn start() -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("manifests")).unwrap();
        fs::write(dir.path().join("manifests/a1.yaml"), node("a1", 1)).unwrap();
        let service = "apiVersion: v1\nkind: Service\nmetadata: {name: web, namespace: shop}\nspec: {ports: [{port: 80}]}\n";
        fs::write(dir.path().join("manifests/web.yaml"), service).unwrap();
        let ports = (0..3).map(|_| [unused_port(), unused_port()]).collect();
        let mut replicas = Self {
            dir,
            running: vec![None, None, None],
            ports,
        };

        // The others need the CA that the first one creates.
        replicas.run(0);
        let ca = |number: usize| replicas.data(number).join("pki");
        wait_until_async("the first replica has a CA", async || {
            ca(0).join("ca.crt").exists()
        })
        .await;
        for number in [1, 2] {
            fs::create_dir_all(ca(number)).unwrap();
            for file in ["ca.crt", "ca.key"] {
                fs::copy(ca(0).join(file), ca(number).join(file)).unwrap();
            }
        }
        replicas.run(1);
        replicas.run(2);
        replicas.until_ready(0).await;
        replicas
    }

    fn run(&mut self, number: usize) {
        self.run_with(number, &[]);
    }

    fn run_with(&mut self, number: usize, flags: &[&str]) {
        let url =
            |number: usize, kind: usize| format!("https://127.0.0.1:{}", self.ports[number][kind]);
        let replicas = (0..3).map(|number| format!("{}={}", NAMES[number], url(number, 1)));
        let mut command = Command::new(env!("CARGO_BIN_EXE_landbridge-apiserver"));
        command.args(["serve", "--cluster", "paris", "--cluster-id", "1"]);
        command
            .arg("--data-dir")
            .arg(self.data(number))
            .arg("--admin-socket")
            .arg(self.socket(number));
        command
            .arg("--manifests")
            .arg(self.dir.path().join("manifests"));
        command.args(["--listen", &format!("127.0.0.1:{}", self.ports[number][0])]);
        command.args([
            "--advertise",
            &url(number, 0),
            "--status-address",
            "127.0.0.1:0",
        ]);
        command.args([
            "--pod-cidr",
            "10.1.0.0/16",
            "--service-cidr",
            "10.96.0.0/16",
        ]);
        command.args([
            "--name",
            NAMES[number],
            "--replicas",
            &replicas.collect::<Vec<_>>().join(","),
        ]);
        command.args(flags);
        let log = fs::File::create(self.log(number)).unwrap();
        self.running[number] = Some(command.stdin(Stdio::null()).stderr(log).spawn().unwrap());
    }

    /// Waits until a replica ends by itself, and returns what it printed.
    fn error_of(&mut self, number: usize) -> String {
        assert!(
            !self.running[number]
                .take()
                .unwrap()
                .wait()
                .unwrap()
                .success()
        );
        fs::read_to_string(self.log(number)).unwrap()
    }

    fn kill(&mut self, number: usize) {
        if let Some(mut child) = self.running[number].take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    fn data(&self, number: usize) -> PathBuf {
        self.dir.path().join(NAMES[number])
    }

    fn log(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("{}.log", NAMES[number]))
    }

    fn socket(&self, number: usize) -> PathBuf {
        self.dir.path().join(format!("{}.sock", NAMES[number]))
    }

    async fn admin(&self, number: usize) -> AdminClient<Channel> {
        let socket = format!("unix:{}", self.socket(number).display());
        wait_until_async("the admin API", async || {
            AdminClient::connect(socket.clone()).await
        })
        .await
    }

    async fn status(&self, by: usize) -> GetStatusResponse {
        self.admin(by)
            .await
            .get_status(GetStatusRequest::default())
            .await
            .unwrap()
            .into_inner()
    }

    /// Waits until all replicas respond and one publishes.
    async fn until_ready(&self, by: usize) {
        wait_until_async("three replicas are ready", async || {
            let status = self
                .admin(by)
                .await
                .get_status(GetStatusRequest::default())
                .await
                .map_err(|e| e.to_string())?;
            let replicas = status.into_inner().replicas;
            let is_ready = replicas.len() == 3
                && replicas.iter().all(|replica| replica.ready)
                && replicas.iter().any(|replica| replica.publisher);
            if is_ready {
                Ok(())
            } else {
                Err(format!("{replicas:?}"))
            }
        })
        .await;
    }

    /// Replaces the CA. There are no agents.
    async fn replace_ca(&self, by: usize) {
        let mut admin = self.admin(by).await;
        let started = admin
            .start_ca_replacement(StartCaReplacementRequest {})
            .await
            .unwrap()
            .into_inner();
        let mut request = FinishCaReplacementRequest {
            ca_fingerprint: started.ca_fingerprint,
            force: false,
            dry_run: true,
        };
        let until = async |expected: &[&str], request: &FinishCaReplacementRequest| {
            wait_until_async("the replicas have the new CA", async || {
                let finished = admin
                    .clone()
                    .finish_ca_replacement(request.clone())
                    .await
                    .map_err(|e| e.to_string())?;
                let waiting_for = finished.into_inner().waiting_for;
                if waiting_for == expected {
                    Ok(())
                } else {
                    Err(format!("{waiting_for:?}"))
                }
            })
            .await;
        };
        until(&["the agent of node a1"], &request).await;
        (request.dry_run, request.force) = (false, true);
        until(&[], &request).await;
        let ca = |number: usize| fs::read_to_string(self.data(number).join("pki/ca.crt")).unwrap();
        wait_until_async("only the new CA is trusted", async || {
            (0..3).all(|number| ca(number) == ca(by) && ca(number).matches("BEGIN").count() == 1)
        })
        .await;
    }

    /// The number of the replica that publishes.
    async fn publisher(&self, by: usize) -> Option<usize> {
        let replicas = self.status(by).await.replicas;
        replicas
            .iter()
            .position(|replica| replica.publisher && replica.ready)
    }
}

fn node(name: &str, number: u8) -> String {
    format!(
        "apiVersion: v1\nkind: Node\nmetadata: {{name: {name}}}\nspec: {{podCIDR: 10.1.{number}.0/24}}\n\
         status: {{addresses: [{{type: InternalIP, address: 172.30.1.{number}}}]}}\n"
    )
}

fn has_key(data: &Path, peer: &str) -> bool {
    data.join("peers")
        .join(peer)
        .join("certificate.pem")
        .exists()
}

#[tokio::test(flavor = "multi_thread")]
async fn another_replica_takes_over_and_a_lost_disk_is_replaced() {
    let mut lyon = Cluster::start("lyon", 2).await;
    let mut paris = Replicas::start().await;

    // Each step of a connection may reach another replica.
    let request = RequestCertificateRequest {
        peer: "lyon".to_owned(),
    };
    let requested = paris
        .admin(1)
        .await
        .request_certificate(request)
        .await
        .unwrap()
        .into_inner();
    let request = SignCertificateRequest {
        is_lasting: false,
        peer: "paris".to_owned(),
        certificate_request: requested.certificate_request,
    };
    let signed = lyon
        .admin
        .sign_certificate(request)
        .await
        .unwrap()
        .into_inner();
    let request = AddPeerRequest {
        certificate: signed.certificate,
        peer: Some(lyon.describe().await),
        confirm_within_seconds: 60,

        ..AddPeerRequest::default()
    };
    paris.admin(2).await.add_peer(request).await.unwrap();
    let confirm = ConfirmPeerRequest {
        peer: "lyon".to_owned(),
        allow_flows: None,
    };
    paris.admin(0).await.confirm_peer(confirm).await.unwrap();
    lyon.confirm("paris").await.unwrap();
    wait_until_async("all replicas have the key", async || {
        (0..3).all(|number| has_key(&paris.data(number), "lyon"))
    })
    .await;

    let killed = paris.publisher(0).await.unwrap();
    let other = (killed + 1) % 3;
    paris.kill(killed);
    let start = Instant::now();
    wait_until_async("another replica publishes", async || {
        paris
            .publisher(other)
            .await
            .is_some_and(|publisher| publisher != killed)
    })
    .await;
    eprintln!("another replica published after {:.1?}", start.elapsed());
    fs::write(paris.dir.path().join("manifests/a2.yaml"), node("a2", 2)).unwrap();
    wait_until_async("it publishes changes, and reads lyon", async || {
        let status = paris.status(other).await;
        let is_synced = status
            .peers
            .iter()
            .any(|peer| peer.name == "lyon" && peer.state == "synced");
        let is_reported = status
            .problems
            .iter()
            .any(|problem| problem.contains("does not respond"));
        status.nodes.len() == 2 && is_synced && is_reported
    })
    .await;

    fs::remove_dir_all(paris.data(killed).join("store")).unwrap();
    paris.run(killed);
    paris.until_ready(killed).await;
    assert_eq!(paris.status(killed).await.nodes.len(), 2);

    // A first replica without the CA would create another cluster.
    paris.kill(0);
    fs::remove_dir_all(paris.data(0)).unwrap();
    paris.run(0);
    let error = paris.error_of(0);
    assert!(
        error.contains("replica a1 needs the CA of the cluster"),
        "{error}"
    );
    assert!(!paris.data(0).exists());
}

#[tokio::test(flavor = "multi_thread")]
async fn another_replica_completes_the_renewal_of_a_killed_publisher() {
    let mut lyon = Cluster::start("lyon", 2).await;
    let mut paris = Replicas::start().await;
    let mut admin = paris.admin(0).await;
    let request = RequestCertificateRequest {
        peer: "lyon".to_owned(),
    };
    let certificate_request = admin
        .request_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate_request;
    // Lyon signed it 80 days ago. It expires in 10 days.
    let [paris_name, lyon_name] = ["paris", "lyon"].map(|name| ClusterName::new(name).unwrap());
    let pki = Pki::load(
        &lyon.args.store.data_dir.join("pki"),
        &lyon_name,
        SystemTime::now(),
    )
    .unwrap();
    let signed = SystemTime::now() - Duration::from_hours(80 * 24);
    let old = pki
        .sign_request(&paris_name, &certificate_request, signed)
        .unwrap();
    let request = SignCertificateRequest {
        is_lasting: false,
        peer: "paris".to_owned(),
        certificate_request,
    };
    lyon.admin.sign_certificate(request).await.unwrap();
    let add = |certificate, peer| AddPeerRequest {
        certificate,
        peer,
        confirm_within_seconds: 600,

        ..AddPeerRequest::default()
    };
    admin
        .add_peer(add(old.clone(), Some(lyon.describe().await)))
        .await
        .unwrap();

    // Lyon does not read the store of Paris yet, so the request stays open.
    let killed = wait_until_async("the publisher has requested a certificate", async || {
        let log = |number| fs::read_to_string(paris.log(number)).unwrap();
        (0..3).find(|number| log(*number).contains("requested a new client certificate"))
    })
    .await;
    let request = RequestCertificateRequest {
        peer: "paris".to_owned(),
    };
    let requested = lyon
        .admin
        .request_certificate(request)
        .await
        .unwrap()
        .into_inner();
    let request = SignCertificateRequest {
        is_lasting: false,
        peer: "lyon".to_owned(),
        certificate_request: requested.certificate_request,
    };
    let certificate = admin
        .sign_certificate(request)
        .await
        .unwrap()
        .into_inner()
        .certificate;
    let description = admin
        .describe_cluster(DescribeClusterRequest {})
        .await
        .unwrap()
        .into_inner();
    admin
        .confirm_peer(ConfirmPeerRequest {
            peer: "lyon".to_owned(),
            allow_flows: None,
        })
        .await
        .unwrap();
    paris.kill(killed);
    lyon.admin
        .add_peer(add(certificate, Some(description)))
        .await
        .unwrap();
    lyon.confirm("paris").await.unwrap();

    let files = [0, 1, 2].map(|number| paris.data(number).join("peers/lyon/certificate.pem"));
    let renewed = |number: usize| {
        fs::read_to_string(&files[number])
            .ok()
            .filter(|current| *current != old)
    };
    let new = wait_until_async("the certificate is renewed", async || {
        renewed((killed + 1) % 3)
    })
    .await;
    paris.run(killed);
    wait_until_async("all replicas have it", async || {
        (0..3).all(|number| renewed(number).as_ref() == Some(&new))
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
async fn one_replica_can_go_on_alone_and_the_others_follow_it_to_a_new_ca() {
    let mut paris = Replicas::start().await;
    let has_copies = |number: usize| {
        paris
            .data(number)
            .join("backup")
            .read_dir()
            .is_ok_and(|mut dir| dir.next().is_some())
    };
    wait_until_async("there are copies", async || (0..3).all(has_copies)).await;
    let services = paris.status(0).await.services;
    for number in 0..3 {
        paris.kill(number);
        fs::remove_dir_all(paris.data(number).join("store")).unwrap();
    }
    // Not the first one, which creates a new cluster.
    paris.run_with(1, &["--force-new-cluster"]);
    wait_until_async("the service has its address again", async || {
        let status = paris
            .admin(1)
            .await
            .get_status(GetStatusRequest::default())
            .await;
        status.is_ok_and(|status| status.into_inner().services == services)
    })
    .await;
    paris.run(0);
    paris.run(2);
    paris.until_ready(2).await;

    // A replica that goes on alone although the others run.
    paris.kill(2);
    paris.run_with(2, &["--force-new-cluster"]);
    let error = paris.error_of(2);
    assert!(
        error.contains("--force-new-cluster: the other replicas are running without this replica"),
        "{error}"
    );
    paris.run(2);
    paris.until_ready(1).await;

    // A service restarts with the same settings.
    paris.kill(1);
    paris.run_with(1, &["--force-new-cluster"]);
    paris.until_ready(1).await;

    paris.replace_ca(0).await;
    paris.kill(2);
    paris.run(2);
    paris.until_ready(2).await;
}

/// A drill cuts the leader of the store off, so that another replica leads until the fault ends.
#[tokio::test(flavor = "multi_thread")]
async fn a_drill_isolates_the_leader_of_the_store() {
    let paris = Replicas::start().await;
    let replicas = paris.status(0).await.replicas;
    let leader = replicas.iter().position(|replica| replica.leader).unwrap();
    let other = (leader + 1) % 3;
    let faults = async |number: usize| {
        FaultsClient::connect(format!("unix:{}", paris.socket(number).display()))
            .await
            .unwrap()
    };
    let target = Some(Target::StoreLeader(StoreLeader {}));
    let fault = Some(Fault {
        id: "drill".to_owned(),
        target,
        effect: None,
    });
    let request = InjectRequest {
        fault,
        lease_millis: 20_000,
        dry_run: false,
    };
    faults(leader).await.inject(request.clone()).await.unwrap();
    wait_until_async("another replica leads", async || {
        let replicas = paris.status(other).await.replicas;
        let leads = |number: usize| replicas.get(number).is_some_and(|replica| replica.leader);
        if (0..3).any(|number| number != leader && leads(number)) {
            Ok(())
        } else {
            Err(format!("{replicas:?}"))
        }
    })
    .await;
    // Each replica can extend the fault, and end it.
    for number in [leader, other] {
        faults(number).await.inject(request.clone()).await.unwrap();
    }
    assert!(!paris.status(other).await.replicas[leader].ready);
    let removed = faults(other)
        .await
        .remove(RemoveRequest {
            id: "drill".to_owned(),
            stop: false,
        })
        .await
        .unwrap();
    assert!(removed.into_inner().removed);
    paris.until_ready(leader).await;
}
