//! Starts the controllers that the cluster's settings enable.

use landbridge_daemon::Tasks;
use landbridge_kvstore_client::KvClient;
use landbridge_objects::LatestObjects;
use tokio::sync::watch;

use super::object_status::ObjectStatusReporter;
use super::{
    GatewayController, ImportController, LoadBalancerAssigner, assign_node_cidrs,
    report_refused_policies, report_service_policies,
};
use crate::cluster::{ClusterContext, ClusterSettings};
use crate::publish::{PublisherState, Publishing, cluster_facts};

/// Starts the controllers. A cluster whose objects come from manifests has no controllers.
pub(crate) fn start(cluster: &ClusterContext<'_>, publishing: &Publishing, tasks: &mut Tasks) {
    let Some(kubernetes) = cluster.kubernetes.clone() else {
        return;
    };
    let settings = cluster.settings;
    let problems = &publishing.controller_problems;
    let mut controllers = Controllers {
        settings,
        kubernetes,
        store: cluster.store.client().clone(),
        objects: &cluster.objects,
        publisher: &publishing.state,
        is_publisher: &publishing.role.is_publisher,
        tasks,
    };

    if settings.apis.mcs_api || settings.apis.sync_endpoint_slices {
        controllers.start_imports(problems.imports.clone());
    }
    if settings.apis.gateway_api {
        controllers.start_gateways(problems.gateways.clone());
    }
    controllers.start_policy_status();
    controllers.start_load_balancer_addresses(problems.addresses.clone());
    controllers.start_object_status();
    controllers.start_node_cidrs();
}

/// The clients, settings and channels needed to start the controllers that write to Kubernetes.
struct Controllers<'a> {
    settings: &'a ClusterSettings,
    kubernetes: kube::Client,
    store: KvClient,
    objects: &'a LatestObjects,
    publisher: &'a watch::Receiver<PublisherState>,
    is_publisher: &'a watch::Receiver<bool>,
    tasks: &'a mut Tasks,
}

impl Controllers<'_> {
    fn start_imports(&mut self, problems: watch::Sender<Vec<String>>) {
        let controller = ImportController {
            kubernetes: self.kubernetes.clone(),
            store: self.store.clone(),
            facts: cluster_facts(self.settings),
            objects: self.objects.clone(),
            is_publisher: self.is_publisher.clone(),
            problems,
        };
        self.tasks.spawn_cancellable("imports", async {
            Box::pin(controller.run()).await.map(|never| match never {})
        });
    }

    fn start_gateways(&mut self, problems: watch::Sender<Vec<String>>) {
        let controller = GatewayController {
            kubernetes: self.kubernetes.clone(),
            publisher: self.publisher.clone(),
            problems,
        };
        self.tasks.spawn_cancellable("Gateways", async {
            Box::pin(controller.run()).await.map(|never| match never {})
        });
    }

    fn start_policy_status(&mut self) {
        let reporter = report_service_policies(
            self.kubernetes.clone(),
            self.objects.clone(),
            self.is_publisher.clone(),
        );
        self.tasks
            .spawn_cancellable("status of GlobalServicePolicies", async {
                reporter.await.map(|never| match never {})
            });
        self.tasks.spawn_cancellable(
            "status of refused policies",
            report_refused_policies(self.kubernetes.clone(), self.publisher.clone()),
        );
    }

    fn start_load_balancer_addresses(&mut self, problems: watch::Sender<Vec<String>>) {
        let assigner = LoadBalancerAssigner {
            client: self.kubernetes.clone(),
            store: Some(self.store.clone()),
            objects: self.objects.clone(),
            is_publisher: self.is_publisher.clone(),
            cidrs: self.settings.cidrs.clone(),
            problems,
        };
        self.tasks
            .spawn_cancellable("load balancer addresses", async {
                assigner.run().await.map(|never| match never {})
            });
    }

    fn start_object_status(&mut self) {
        let reporter = ObjectStatusReporter {
            client: self.kubernetes.clone(),
            objects: self.objects.clone(),
            bgp: self.settings.bgp.clone(),
            cidrs: self.settings.cidrs.clone(),
            is_publisher: self.is_publisher.clone(),
        };
        self.tasks
            .spawn_cancellable("status of BGP and pool objects", async {
                reporter.run().await.map(|never| match never {})
            });
    }

    fn start_node_cidrs(&mut self) {
        let assigner = assign_node_cidrs(
            self.kubernetes.clone(),
            self.objects.clone(),
            self.is_publisher.clone(),
            self.settings.cidrs.clone(),
        );
        self.tasks.spawn_cancellable("pod CIDRs of nodes", async {
            assigner.await.map(|never| match never {})
        });
    }
}
