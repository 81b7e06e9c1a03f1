//! Tests the client against real stores over loopback. Each scenario takes the kind of store, so that a
//! further store only needs one line in [`scenarios`].
#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

/// Runs each of the named `async fn(Kind)` against each kind of store.
macro_rules! scenarios {
    ($($name:ident),+ $(,)?) => {
        mod etcd {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $name() {
                    if landbridge_lab::requirement::met(&[landbridge_lab::requirement::Requirement::Etcd]) {
                        super::$name(crate::store::ETCD).await;
                    }
                }
            )+
        }

        mod landbridge {
            $(
                #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
                async fn $name() {
                    super::$name(crate::store::LANDBRIDGE).await;
                }
            )+
        }
    };
}

mod certificates;
mod feed;
mod large_values;
mod lease;
mod proxy;
mod requests;
mod selection;
mod store;
mod tls;
mod view;
