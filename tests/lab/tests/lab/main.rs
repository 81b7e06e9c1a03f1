//! Labs with real namespaces. They need root.

mod etcd;
mod lifecycle;
mod links;
mod support;
