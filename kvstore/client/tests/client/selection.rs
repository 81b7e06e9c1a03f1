//! Feeds that deliver only selected records.

use std::collections::{BTreeMap, BTreeSet};
use std::net::Ipv4Addr;
use std::sync::Arc;

use landbridge_kvstore_client::{KvClient, Write};
use landbridge_kvstore_schema::{
    ANY_CLUSTER, IpIdentityPair, IpOrPrefix, NumericIdentity, RecordSelection, Topic,
};
use landbridge_lab::requirement::{Requirement, met};
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use crate::proxy::Proxy;
use crate::store::{ETCD, LANDBRIDGE, Store, client_of, until_serving};
use crate::view::View;

const PREFIX: &str = "cilium/cache/";
/// A record that is not optional, and sorts after all pods.
const MARKER: &str = "cilium/cache/marker";

#[derive(Clone, Copy, Debug)]
struct Pod {
    cluster: &'static str,
    number: u32,
}

const fn pod(number: u32) -> Pod {
    Pod {
        cluster: "b",
        number,
    }
}

impl Pod {
    fn address(self) -> Ipv4Addr {
        Ipv4Addr::from_bits(Ipv4Addr::new(10, 2, 0, 0).to_bits() + self.number)
    }

    fn key(self) -> String {
        format!("cilium/cache/ip/v1/{}/{}", self.cluster, self.address())
    }

    fn value(self, identity: u32, is_in_pod_cidr: bool) -> Vec<u8> {
        let pair = IpIdentityPair {
            ip: IpOrPrefix::address(self.address().into()),
            host_ip: Some(Ipv4Addr::new(172, 30, 2, 1).into()),
            identity: NumericIdentity(identity),
            encryption_key: 0,
            metadata: String::new(),
            namespace: "shop".to_owned(),
            pod_name: format!("pod-{}", self.number),
            service_account: String::new(),
            named_ports: Vec::new(),
            pod_labels: BTreeMap::new(),
            is_in_pod_cidr,
        };
        pair.encode()
    }

    fn put(self, identity: u32) -> Write {
        Write::Put {
            key: self.key(),
            value: self.value(identity, true),
        }
    }

    fn delete(self) -> Write {
        Write::Delete { key: self.key() }
    }
}

fn identities(numbers: &[u32]) -> RecordSelection {
    let mut selection = RecordSelection::default();
    for number in numbers {
        selection.insert("b", Topic::PodsWith(*number));
    }
    selection
}

/// A selective feed, and a client that writes to its store.
struct Reader {
    view: View,
    selection: watch::Sender<Arc<RecordSelection>>,
    writer: KvClient,
}

impl Reader {
    async fn start(store: &Store, client: &KvClient, selection: RecordSelection) -> Self {
        let selection = watch::Sender::new(Arc::new(selection));
        let mut view = View::of(client.feed_with_selection(PREFIX, selection.subscribe()));
        view.until("the list", |view| view.synced == 1).await;

        Self {
            view,
            selection,
            writer: store.client(),
        }
    }

    async fn select(&mut self, selection: RecordSelection) {
        self.selection.send_replace(Arc::new(selection.clone()));
        let is_applied = |view: &View| view.selected.as_deref() == Some(&selection);
        self.view.until("the selection", is_applied).await;
        self.catch_up().await;
    }

    async fn write(&mut self, writes: Vec<Write>) {
        self.writer.apply(writes).await.unwrap();
        self.catch_up().await;
    }

    /// Waits until the feed has delivered all earlier writes.
    async fn catch_up(&mut self) {
        let revision = self.writer.put(MARKER, "", None).await.unwrap();
        let has_marker = |view: &View| {
            let marker = view.keys.get(MARKER);
            marker.is_some_and(|marker| marker.mod_revision == revision)
        };
        self.view.until("the marker", has_marker).await;
    }

    fn optional_keys(&self) -> BTreeSet<String> {
        let keys = self.view.keys.keys();
        keys.filter(|key| *key != MARKER).cloned().collect()
    }

    #[track_caller]
    fn assert_has(&self, numbers: &[u32]) {
        let expected = numbers.iter().map(|number| pod(*number).key()).collect();
        assert_eq!(self.optional_keys(), expected);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_follows_its_selection() {
    let store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let outside_pod_cidr = Write::Put {
        key: pod(9).key(),
        value: pod(9).value(300, false),
    };
    let pods = vec![
        pod(1).put(100),
        pod(2).put(200),
        pod(3).put(300),
        outside_pod_cidr,
    ];
    client.apply(pods).await.unwrap();

    let mut reader = Reader::start(&store, &client, identities(&[100])).await;
    reader.assert_has(&[1, 9]);

    let writes = vec![pod(4).put(100), pod(5).put(200), pod(1).delete()];
    reader.write(writes).await;
    reader.assert_has(&[4, 9]);

    let mut selection = identities(&[200]);
    selection.insert("b", Topic::PodAt(pod(3).address().into()));
    reader.select(selection).await;
    reader.assert_has(&[2, 3, 5, 9]);

    reader.write(vec![pod(3).delete()]).await;
    reader.assert_has(&[2, 5, 9]);

    let mut cluster = RecordSelection::default();
    cluster.insert("b", Topic::All);
    reader.select(cluster).await;
    reader.write(vec![pod(3).put(700)]).await;
    reader.assert_has(&[2, 3, 4, 5, 9]);

    reader.select(RecordSelection::everything()).await;
    reader.assert_has(&[2, 3, 4, 5, 9]);
    reader.select(RecordSelection::default()).await;
    reader.assert_has(&[9]);

    assert_eq!((reader.view.synced, reader.view.interrupted), (1, 0));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_feed_delivers_the_selected_identities_and_services() {
    const BANK_IDENTITY: &str = "cilium/cache/identities/v1/b/id/2";
    const BANK_SERVICE: &str = "cilium/cache/services/v1/b-2/bank/vault";
    const SHOP_IDENTITY: &str = "cilium/cache/identities/v1/b/id/1";
    const SHOP_SERVICES: [&str; 2] = [
        "cilium/cache/services/v1/b-2/shop/web",
        "cilium/cache/services/v1/b/shop/web",
    ];

    let put = |key: &str, namespace: &str| Write::Put {
        key: key.to_owned(),
        value: format!("k8s:io.kubernetes.pod.namespace={namespace};").into_bytes(),
    };
    let store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let mut reader = Reader::start(&store, &client, RecordSelection::default()).await;

    let records = vec![
        put(SHOP_IDENTITY, "shop"),
        put(SHOP_SERVICES[0], ""),
        put(SHOP_SERVICES[1], ""),
        put(BANK_IDENTITY, "bank"),
        put(BANK_SERVICE, ""),
    ];
    reader.write(records.clone()).await;
    assert_eq!(reader.optional_keys(), BTreeSet::new());

    let shop = || "shop".into();
    let cases: [(&str, Topic, &[&str]); 7] = [
        (ANY_CLUSTER, Topic::ServicesIn(shop()), &SHOP_SERVICES),
        ("b", Topic::ServicesIn(shop()), &SHOP_SERVICES[1..]),
        (
            "b",
            Topic::Namespace(shop()),
            &[SHOP_IDENTITY, SHOP_SERVICES[1]],
        ),
        ("b", Topic::AllIdentities, &[SHOP_IDENTITY, BANK_IDENTITY]),
        ("b", Topic::Identity(2), &[BANK_IDENTITY]),
        ("b-2", Topic::All, &[BANK_SERVICE, SHOP_SERVICES[0]]),
        (ANY_CLUSTER, Topic::IdentitiesIn(shop()), &[SHOP_IDENTITY]),
    ];
    for (cluster, topic, expected) in cases {
        let case = format!("{topic:?} in {cluster}");
        reader.select(RecordSelection::of(cluster, topic)).await;
        assert!(
            reader.optional_keys().iter().eq(expected),
            "listing of {case}"
        );

        let before_writes = reader.view.keys[MARKER].mod_revision;
        reader.write(records.clone()).await;
        let mut delivered = reader.view.keys.values();
        assert!(
            delivered.all(|record| record.mod_revision > before_writes),
            "{case}"
        );
        assert!(
            reader.optional_keys().iter().eq(expected),
            "watch of {case}"
        );
    }

    // The two numbers are reused in the other namespace.
    let writes = vec![put(SHOP_IDENTITY, "bank"), put(BANK_IDENTITY, "shop")];
    reader.write(writes).await;
    assert!(reader.optional_keys().iter().eq([BANK_IDENTITY]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_relabelled_pod_is_followed_until_the_selection_shrinks() {
    let store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let mut reader = Reader::start(&store, &client, identities(&[100])).await;
    reader.write(vec![pod(1).put(100), pod(2).put(100)]).await;

    // The second write is part of no selection that the store knows when it is applied.
    client
        .apply(vec![pod(1).put(200), pod(2).put(200)])
        .await
        .unwrap();
    reader.write(vec![pod(1).delete()]).await;
    reader.assert_has(&[2]);
    assert_eq!(reader.view.deletes, [pod(1).key()]);

    reader.select(identities(&[100, 300])).await;
    reader.write(vec![pod(2).put(400)]).await;
    assert_eq!(
        reader.view.keys[&pod(2).key()].value,
        pod(2).value(400, true)
    );

    reader.select(identities(&[300])).await;
    reader.assert_has(&[]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_store_does_not_send_other_pods() {
    // These are more records than one request scans.
    const POD_COUNT: u32 = 25_000;
    const MAX_BYTES: usize = 20_000;

    let store = Store::start(LANDBRIDGE).await;
    let proxy = Proxy::start(store.address()).await;
    let client = client_of(&[&proxy.endpoint()]);
    let put_all = |identity| {
        (10..POD_COUNT)
            .map(|number| pod(number).put(identity))
            .collect()
    };

    let writer = store.client();
    writer
        .apply(vec![pod(1).put(100), pod(9).put(200)])
        .await
        .unwrap();
    writer.apply(put_all(300)).await.unwrap();

    let mut reader = Reader::start(&store, &client, identities(&[100])).await;
    reader.select(identities(&[100, 200])).await;
    reader.write(put_all(400)).await;
    reader.assert_has(&[1, 9]);

    // A watch that resumes reads the changes from the history.
    proxy.cut();
    writer
        .apply((10..2000).map(|number| pod(number).delete()).collect())
        .await
        .unwrap();
    proxy.restore();
    reader.write(vec![pod(1).delete()]).await;
    reader.assert_has(&[9]);

    assert!(proxy.forwarded() < MAX_BYTES, "{}", proxy.forwarded());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_long_listing_is_compressed() {
    const POD_COUNT: u32 = 10_000;

    let store = Store::start(LANDBRIDGE).await;
    let pods = (0..POD_COUNT).map(|number| pod(number).put(100));
    store.client().apply(pods.collect()).await.unwrap();

    let proxy = Proxy::start(store.address()).await;
    let client = client_of(&[&proxy.endpoint()]);
    let reader = Reader::start(&store, &client, identities(&[100])).await;

    let records = reader.view.keys.values();
    let listed_bytes: usize = records
        .map(|record| record.key.len() + record.value.len())
        .sum();
    assert_eq!(reader.view.keys.len(), POD_COUNT as usize);
    assert!(
        proxy.forwarded() < listed_bytes / 3,
        "{} of {listed_bytes}",
        proxy.forwarded()
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_selection_takes_effect_after_compaction_and_after_an_outage() {
    let mut store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let mut reader = Reader::start(&store, &client, identities(&[100])).await;
    reader.write(vec![pod(1).put(100), pod(2).put(200)]).await;

    // The feed does not see these revisions.
    client.apply(vec![pod(3).put(200)]).await.unwrap();
    let revision = client.put("other", "", None).await.unwrap();
    store.compact(revision).await;
    reader.select(identities(&[200])).await;
    reader.assert_has(&[2, 3]);

    store.kill();
    reader
        .view
        .until("the outage", |view| view.interrupted == 1)
        .await;
    reader.selection.send_replace(Arc::new(identities(&[300])));
    store.run().await;
    until_serving(&reader.writer).await;

    reader.select(identities(&[100])).await;
    reader.assert_has(&[1]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_writes_and_selections_end_with_the_selected_pods() {
    const CLUSTERS: [&str; 3] = ["b", "b-2", "c"];

    let store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let mut reader = Reader::start(&store, &client, RecordSelection::default()).await;
    let mut rng = fastrand::Rng::with_seed(7);

    for _ in 0..30 {
        // Selections change while writes are on their way.
        let mut selection = RecordSelection::default();
        for _ in 0..8 {
            let cluster = CLUSTERS[rng.usize(..CLUSTERS.len())];
            let pod = Pod {
                cluster,
                number: rng.u32(..12),
            };
            let identity = rng.u32(1..5);

            let write = if rng.u8(..4) == 0 {
                pod.delete()
            } else {
                pod.put(identity)
            };
            client.apply(vec![write]).await.unwrap();

            match rng.u8(..16) {
                0 => selection.insert(cluster, Topic::All),
                1..4 => selection.insert(cluster, Topic::PodsWith(rng.u32(1..5))),
                4..7 => selection.insert(cluster, Topic::PodAt(pod.address().into())),
                _ => continue,
            }
            reader.selection.send_replace(Arc::new(selection.clone()));
        }

        // An address that no other round has makes this selection unique.
        selection.insert("d", Topic::PodAt(Ipv4Addr::from_bits(rng.u32(..)).into()));
        reader.select(selection.clone()).await;

        let stored = client.list(PREFIX).await.unwrap().key_values;
        for record in &stored {
            if selection.delivers(record.key.as_bytes(), &record.value) {
                assert_eq!(reader.view.keys.get(&record.key), Some(record));
            }
        }
        // Relabelled pods may be there too, but nothing is outdated.
        assert!(
            reader
                .view
                .keys
                .values()
                .all(|record| stored.contains(record))
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn etcd_delivers_all_pods() {
    if !met(&[Requirement::Etcd]) {
        return;
    }
    let store = Store::start(ETCD).await;
    let client = store.client();
    client
        .apply(vec![pod(1).put(100), pod(2).put(200)])
        .await
        .unwrap();

    let mut reader = Reader::start(&store, &client, identities(&[100])).await;
    reader.select(RecordSelection::default()).await;
    reader.write(vec![pod(3).put(300)]).await;
    reader.assert_has(&[1, 2, 3]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn changes_arrive_while_the_selection_never_stops_changing() {
    let store = Store::start(LANDBRIDGE).await;
    let client = store.client();
    let mut reader = Reader::start(&store, &client, identities(&[100])).await;

    let selection = reader.selection.clone();
    let _changes = AbortOnDropHandle::new(tokio::spawn(async move {
        for identity in 200..u32::MAX {
            selection.send_replace(Arc::new(identities(&[100, identity])));
            tokio::task::yield_now().await;
        }
    }));

    for number in 1..4 {
        reader.write(vec![pod(number).put(100)]).await;
    }
    reader.assert_has(&[1, 2, 3]);
}
