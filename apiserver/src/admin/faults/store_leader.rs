//! Cuts the store's leader off from the other members, for a failure drill. [`Isolation`] describes
//! how the replicas enforce this.

use std::time::{Duration, SystemTime};

use landbridge_api::faults::fault::Target;
use landbridge_api::faults::{ActiveFault, Fault, StoreLeader};
use landbridge_kvstore_client::{ClientOptions, KvClient};
use landbridge_kvstore_schema::unix_time::unix_millis;
use landbridge_pki::store_name;

use super::super::AdminContext;
use super::super::error::AdminError;
use crate::store::{ISOLATION, Isolation, client_files};

/// The minimum number of store members that still leaves a quorum when the leader is isolated.
const MIN_MEMBERS: usize = 3;
/// Timeout for store requests. It allows for a leader election, which takes about a second.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);

impl AdminContext {
    /// Cuts the store's leader off from the other members for `lease` milliseconds, by writing an
    /// isolation record that the replicas enforce. Repeating the call with the same `fault` ID extends
    /// the isolation. If `lease` is `None`, only checks that an isolation is possible.
    pub(super) async fn isolate_store_leader(
        &self,
        fault: &str,
        lease: Option<u32>,
        now: SystemTime,
    ) -> Result<(), AdminError> {
        if self.members.engine().is_none() {
            return Err(AdminError::ExternalStore);
        }
        let members = self
            .members
            .list()
            .iter()
            .filter(|member| !member.is_learner)
            .count();
        if members < MIN_MEMBERS {
            return Err(AdminError::FewMembers { members });
        }

        let isolation = self.isolation(now);
        if let Some(other_isolation) = isolation
            .as_ref()
            .filter(|isolation| isolation.fault != fault)
        {
            return Err(AdminError::Isolated {
                fault: other_isolation.fault.clone(),
            });
        }

        // If the drill has already cut off a store member, keep isolating that member even if a new
        // leader has been elected.
        let member = isolation
            .map(|isolation| isolation.member)
            .or_else(|| self.members.leader());
        let member = member.ok_or(AdminError::NoLeader)?;
        let Some(lease_millis) = lease else {
            return Ok(());
        };

        let end = unix_millis(now) + i64::from(lease_millis);
        let isolation = Isolation {
            fault: fault.to_owned(),
            member,
            lease_millis,
            end,
        };
        let store = self.connected_members(&isolation, now)?;
        // The store member stays cut off only while the isolation record exists. Attach the record
        // to a lease that is not renewed after this function returns, so that the isolation ends
        // automatically.
        let lease_keeper = store
            .keep_lease(Duration::from_millis(lease_millis.into()))
            .await?;
        let record =
            serde_json::to_vec(&isolation).expect("an isolation has only text and numbers");
        store
            .put(ISOLATION, record, Some(lease_keeper.id()))
            .await?;
        Ok(())
    }

    /// Ends the isolation of a store member that has the fault ID `fault`. Returns whether there
    /// was such an isolation.
    pub(super) async fn end_isolation(
        &self,
        fault: &str,
        now: SystemTime,
    ) -> Result<bool, AdminError> {
        let Some(isolation) = self
            .isolation(now)
            .filter(|isolation| isolation.fault == fault)
        else {
            return Ok(false);
        };
        Ok(self
            .connected_members(&isolation, now)?
            .delete(ISOLATION)
            .await?)
    }

    /// Returns an entry for the list of injected faults if a drill is currently cutting off a store
    /// member.
    pub(super) fn isolation_fault(&self, now: SystemTime) -> Option<ActiveFault> {
        let fault = |isolation: Isolation| ActiveFault {
            fault: Some(Fault {
                id: isolation.fault,
                target: Some(Target::StoreLeader(StoreLeader {})),
                effect: None,
            }),
            remaining_millis: u32::try_from(isolation.end - unix_millis(now)).unwrap_or_default(),
        };
        self.isolation(now).map(fault)
    }

    /// Returns which store member a drill is currently isolating, if any. This also works on the
    /// isolated member.
    fn isolation(&self, now: SystemTime) -> Option<Isolation> {
        self.members
            .isolation()
            .filter(|isolation| isolation.end > unix_millis(now))
    }

    /// Returns a store client that connects only to the members that are not isolated.
    fn connected_members(
        &self,
        isolation: &Isolation,
        now: SystemTime,
    ) -> Result<KvClient, AdminError> {
        let members = self
            .members
            .list()
            .into_iter()
            .filter(|member| member.id != isolation.member);
        let options = ClientOptions {
            endpoints: members.flat_map(|member| member.client_urls).collect(),
            tls: Some(client_files(
                self.pki.admin(now)?,
                Some(store_name(self.config.cluster())),
            )),
            request_timeout: REQUEST_TIMEOUT,
        };
        KvClient::new(options).map_err(|_| AdminError::Starting)
    }
}
