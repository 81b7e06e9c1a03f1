//! The control plane of one cluster.
//!
//! It runs the cluster's store, publishes the cluster's objects in it, and copies the records of connected
//! clusters into it.
//!
//! ```text
//!  manifests ─ source ─► objects ─ publish ─► local store ◄─ peers ◄─ stores of connected clusters
//!                                              ▲    │
//!                          clusterctl ─ admin ─┘    └─► agents, with the permissions in `users`
//! ```
//!
//! A module uses only modules below it:
//!
//! ```text
//! serve                                 starts all parts and stops them in reverse order
//! admin     metrics                     admin API; metrics
//! policy_lint                           finds mistakes in policies
//! relay                                 flows of all nodes, with Hubble's API
//! agents                                gRPC connections to the agents of this cluster
//! agent_certificates                    certificates for agents on Kubernetes
//! backup                                copies of identities and peers outside of the store
//! peers                                 one watcher for each connected cluster
//! store     publish      source         the local store; records of this cluster; manifests
//! ca_replacement         revocation     shares a new CA with the other replicas; revokes keys
//! pki       identities   data_dir       certificates; security identities; data directory
//! config    users        objects        flags; users of the store; Kubernetes objects
//! mutual_tls                            gRPC channels with mutual TLS
//! replicas                              the other replicas of the apiserver
//! load_balancer_pool                    addresses for services of type `LoadBalancer`
//! addresses private_files checksum      shared by the others; `brake` delays the removal of many objects
//! ```

pub mod addresses;
pub mod admin;
mod agent_certificates;
pub mod agents;
pub mod backup;
mod brake;
mod ca_replacement;
mod checksum;
pub mod config;
pub mod data_dir;
pub mod identities;
pub mod load_balancer_pool;
mod metrics;
mod mutual_tls;
pub mod objects;
pub mod peers;
pub mod pki;
pub mod policy_lint;
mod private_files;
pub mod publish;
pub mod relay;
pub mod replicas;
pub mod revocation;
pub mod serve;
pub mod source;
pub mod store;
mod token_review;
pub mod users;
