//! Serves the routes that this node announces, for `clusterctl bgp routes`.

use landbridge_api::bgp::bgp_server::Bgp;
use landbridge_api::bgp::{ListRoutesRequest, ListRoutesResponse, Route};
use landbridge_daemon::latest;
use tokio::sync::watch;
use tonic::{Request, Response, Status};

use crate::bgp::SpeakerStatus;

pub(super) struct BgpService(pub(super) watch::Receiver<SpeakerStatus>);

#[tonic::async_trait]
impl Bgp for BgpService {
    async fn list_routes(
        &self,
        _: Request<ListRoutesRequest>,
    ) -> Result<Response<ListRoutesResponse>, Status> {
        let status = latest(&self.0);

        let routes = status.announced_routes().map(|announced| {
            let attributes = &announced.route.attributes;
            let preference = announced.route.preference;
            let mut communities = attributes.communities.clone();
            communities.extend(preference.community());

            Route {
                router: announced.router,
                prefix: announced.prefix.to_string(),
                origin: announced.route.origin.to_string(),
                preference: preference.name().to_owned(),
                weight: announced.route.weight,
                communities: communities.iter().map(ToString::to_string).collect(),
                local_preference: attributes.local_preference,
            }
        });
        Ok(Response::new(ListRoutesResponse {
            routes: routes.collect(),
        }))
    }
}
