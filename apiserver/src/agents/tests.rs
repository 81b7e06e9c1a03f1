//! Connections to a server with the certificate of an agent.

use std::net::IpAddr;
use std::time::Duration;

use landbridge_kvstore_schema::ObjectName;
use landbridge_pki::user::User;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::{Certificate, Identity, Server, ServerTlsConfig};
use tonic_health::pb::HealthCheckRequest;
use tonic_health::pb::health_client::HealthClient;

use super::*;
use crate::store::Records;

type Nodes = watch::Sender<Option<Arc<Records<ObjectName, Node>>>>;

fn name(text: &str) -> ObjectName {
    ObjectName::new(text).unwrap()
}

fn set_nodes(nodes: &Nodes, known: &[(&str, &str)]) {
    let node = |(node, address): &(&str, &str)| {
        let ip: IpAddr = address.parse().unwrap();
        let addresses = vec![NodeAddress {
            address_type: AddressType::InternalIp,
            ip,
        }];
        (
            name(node),
            Node {
                addresses,
                ..Node::new(name(node))
            },
        )
    };
    let records = Records {
        records: known.iter().map(node).collect(),
        unreadable: BTreeMap::new(),
    };
    nodes.send_replace(Some(Arc::new(records)));
}

/// Starts a server with the certificate of the agent of `node`.
async fn start_agent(pki: &Pki, node: &str, address: &str) -> (SocketAddr, JoinHandle<()>) {
    let listener = TcpListener::bind(address).await.unwrap();
    let address = listener.local_addr().unwrap();
    let credentials = pki
        .issue_client(&User::Agent(name(node)), SystemTime::now())
        .unwrap();
    let tls = ServerTlsConfig::new()
        .identity(Identity::from_pem(
            &credentials.certificate,
            &credentials.key,
        ))
        .client_ca_root(Certificate::from_pem(&credentials.ca));
    let (_, health) = tonic_health::server::health_reporter();
    let server = Server::builder()
        .tls_config(tls)
        .unwrap()
        .add_service(health);
    let serving = server.serve_with_incoming(TcpListenerStream::new(listener));
    (address, tokio::spawn(async { serving.await.unwrap() }))
}

async fn responds(agents: &AgentConnections, node: &str) -> bool {
    let mut health = HealthClient::new(agents.channel(&name(node)).unwrap());
    health.check(HealthCheckRequest::default()).await.is_ok()
}

async fn wait_for(agents: &AgentConnections, node: &str) {
    let responds = async {
        while !responds(agents, node).await {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(Duration::from_secs(10), responds)
        .await
        .expect("the agent responds again");
}

#[tokio::test]
async fn channels_follow_nodes_agents_and_certificates() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = ClusterName::new("paris").unwrap();
    let pki = Arc::new(Pki::open(dir.path(), &cluster, SystemTime::now()).unwrap());
    let (nodes, view) = watch::channel(None);
    let (address, agent) = start_agent(&pki, "n1", "127.0.0.1:0").await;
    let agents = AgentConnections::new(cluster, view, Arc::clone(&pki), address.port());
    assert!(matches!(
        agents.channel(&name("n1")),
        Err(AgentError::Starting)
    ));

    set_nodes(&nodes, &[("n1", "127.0.0.1"), ("n2", "127.0.0.1")]);
    assert!(responds(&agents, "n1").await);
    assert!(
        !responds(&agents, "n2").await,
        "this is the agent of another node"
    );
    assert_eq!(
        agents.channel(&name("n3")).unwrap_err().to_string(),
        "cluster paris has no node n3"
    );

    // The agent gets a certificate of a new CA, and starts again.
    agent.abort();
    drop(agent.await);
    let now = SystemTime::now();
    for step in [Pki::switch_servers, Pki::complete_replacement] {
        if !pki.is_being_replaced() {
            assert!(pki.adopt(pki.start_replacement(now).unwrap(), now).unwrap());
        }
        assert!(pki.adopt(step(&pki), now).unwrap());
    }
    let (address, _agent) = start_agent(&pki, "n1", &address.to_string()).await;
    wait_for(&agents, "n1").await;

    set_nodes(&nodes, &[("n1", "127.0.0.2")]);
    assert!(!responds(&agents, "n1").await);
    let (_, _agent) = start_agent(&pki, "n1", &format!("127.0.0.2:{}", address.port())).await;
    wait_for(&agents, "n1").await;
    assert_eq!(
        agents.0.channels.lock().unwrap().len(),
        1,
        "former nodes have no connection"
    );
}
