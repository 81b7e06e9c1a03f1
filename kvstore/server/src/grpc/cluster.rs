//! The Cluster service: lists and changes members.

use tonic::{Request, Response, Status};

use super::proto::etcdserverpb as pb;
use super::service::Service;
use crate::access::Credentials;
use crate::access::Permissions;
use crate::engine::ClusterMember;

impl Service {
    /// Checks that the caller has the root permissions needed to change the cluster membership.
    async fn authorize_member_change(&self, credentials: Credentials) -> Result<(), Status> {
        self.authorize(&credentials, Permissions::root).await?;
        Ok(())
    }

    /// Returns all members. As in etcd, a member that has not started has no name and no client
    /// URLs.
    fn members(&self) -> Vec<pb::Member> {
        let local_member_id = self.engine().status().member_id;
        let member = |member: ClusterMember| {
            let is_local_member = member.id == local_member_id;
            pb::Member {
                id: member.id,
                name: member.name,
                peer_ur_ls: member.peer_urls,
                // Use the configured client URLs for the local member, because the log entry that
                // publishes them may not have been applied yet.
                client_ur_ls: if is_local_member {
                    self.advertise().to_vec()
                } else {
                    member.client_urls
                },
                is_learner: member.is_learner,
            }
        };
        self.engine().members().into_iter().map(member).collect()
    }

    /// Returns the header for membership responses, which carry no revision.
    fn members_header(&self) -> pb::ResponseHeader {
        self.header_of_term(0, self.engine().term())
    }
}

#[tonic::async_trait]
impl pb::cluster_server::Cluster for Service {
    async fn member_list(
        &self,
        request: Request<pb::MemberListRequest>,
    ) -> Result<Response<pb::MemberListResponse>, Status> {
        self.authorize(&Credentials::of(request.extensions()), |_| Ok(()))
            .await?;
        if request.get_ref().linearizable {
            self.engine().read_barrier().await?;
        }

        let header = Some(self.members_header());
        let members = self.members();
        Ok(Response::new(pb::MemberListResponse { header, members }))
    }

    async fn member_add(
        &self,
        request: Request<pb::MemberAddRequest>,
    ) -> Result<Response<pb::MemberAddResponse>, Status> {
        self.authorize_member_change(Credentials::of(request.extensions()))
            .await?;

        let pb::MemberAddRequest {
            peer_ur_ls,
            is_learner,
        } = request.into_inner();
        let id = self.engine().add_member(peer_ur_ls, is_learner).await?;
        // Another member may be the leader, so wait until the membership change is applied locally.
        self.engine().read_barrier().await?;

        let header = Some(self.members_header());
        let members = self.members();
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(pb::MemberAddResponse {
            header,
            member,
            members,
        }))
    }

    async fn member_remove(
        &self,
        request: Request<pb::MemberRemoveRequest>,
    ) -> Result<Response<pb::MemberRemoveResponse>, Status> {
        self.authorize_member_change(Credentials::of(request.extensions()))
            .await?;

        let id = request.get_ref().id;
        self.engine().remove_member(id).await?;

        let header = Some(self.members_header());
        let mut members = self.members();
        // Filter out the removed member, because the removal may not have been applied locally yet.
        members.retain(|member| member.id != id);
        Ok(Response::new(pb::MemberRemoveResponse { header, members }))
    }

    async fn member_update(
        &self,
        request: Request<pb::MemberUpdateRequest>,
    ) -> Result<Response<pb::MemberUpdateResponse>, Status> {
        self.authorize_member_change(Credentials::of(request.extensions()))
            .await?;

        let pb::MemberUpdateRequest { id, peer_ur_ls } = request.into_inner();
        self.engine().update_member(id, peer_ur_ls).await?;
        self.engine().read_barrier().await?;

        let header = Some(self.members_header());
        let members = self.members();
        Ok(Response::new(pb::MemberUpdateResponse { header, members }))
    }

    async fn member_promote(
        &self,
        request: Request<pb::MemberPromoteRequest>,
    ) -> Result<Response<pb::MemberPromoteResponse>, Status> {
        self.authorize_member_change(Credentials::of(request.extensions()))
            .await?;
        self.engine().promote_member(request.get_ref().id).await?;
        self.engine().read_barrier().await?;

        let header = Some(self.members_header());
        let members = self.members();
        Ok(Response::new(pb::MemberPromoteResponse { header, members }))
    }
}
