//! Implements the CNI commands DEL and GC, which remove pod interfaces and their endpoints.

use std::collections::BTreeSet;

use landbridge_api::node;
use landbridge_api::node::node_client::NodeClient;
use tonic::transport::Channel;

use super::answer::{Answer, CniError, Code};
use super::client::{TIMEOUT, connect, message, refused, request};
use super::invocation::NetworkConfig;
use super::namespace::network_error;
use crate::datapath::endpoints::record::Attachment;
use crate::host::netlink::Netlink;

/// Removes the interface of a container. Succeeds if the interface or the container no longer exists.
pub(super) async fn del(
    config: &NetworkConfig,
    attachment: &Attachment,
) -> Result<Answer, CniError> {
    match connect(config).await {
        Ok(mut agent) => undo(&mut agent, attachment).await?,
        Err(error) => {
            // Pod deletion must work while the agent is down, so remove only the interface. The
            // agent later notices that the interface is gone, and deletes the endpoint.
            eprintln!("{error}; the agent releases the address when it runs again");
            remove_interface(attachment).await?;
        }
    }
    Ok(Answer::Done)
}

/// Executes CNI GC: removes the pod interfaces on this network that the container runtime no longer
/// uses.
///
/// # Errors
/// Returns the first error, after trying to remove all remaining unused interfaces.
pub(super) async fn gc(config: &NetworkConfig) -> Result<Answer, CniError> {
    let Some(valid) = &config.valid_attachments else {
        return Err(CniError::new(
            Code::InvalidConfig,
            "GC needs cni.dev/valid-attachments in the network configuration",
        ));
    };
    let valid: BTreeSet<Attachment> = valid.iter().cloned().map(Attachment::from).collect();

    let mut agent = connect(config).await?;
    let status = agent
        .get_status(request(node::GetStatusRequest {}, TIMEOUT))
        .await;
    let endpoints = status
        .map_err(|status| refused("list endpoints", &status))?
        .into_inner()
        .endpoints;

    let mut outcome = Ok(Answer::Done);
    // The container runtime lists the attachments in use only for this CNI network. Skip the
    // endpoints of other networks, which would otherwise appear unused and be removed.
    let network_endpoints = endpoints
        .into_iter()
        .filter(|endpoint| endpoint.network == config.name);
    for attachment in network_endpoints.filter_map(|endpoint| endpoint.attachment) {
        let attachment = Attachment {
            container_id: attachment.container_id,
            interface: attachment.interface,
        };
        if !valid.contains(&attachment) {
            let removed = undo(&mut agent, &attachment).await;
            if outcome.is_ok()
                && let Err(error) = removed
            {
                outcome = Err(error);
            }
        }
    }
    outcome
}

/// Removes an interface and then its endpoint, if they exist.
///
/// The order matters: an interface without an endpoint lets every packet through, and a released
/// address may be assigned to another pod immediately.
pub(super) async fn undo(
    agent: &mut NodeClient<Channel>,
    attachment: &Attachment,
) -> Result<(), CniError> {
    remove_interface(attachment).await?;
    let deletion = node::DeleteEndpointRequest {
        attachment: Some(message(attachment)),
    };
    let deleted = agent.delete_endpoint(request(deletion, TIMEOUT)).await;
    deleted
        .map(drop)
        .map_err(|status| refused("delete the endpoint", &status))
}

/// Removes the host side of the veth pair, and the container's side with it.
async fn remove_interface(attachment: &Attachment) -> Result<(), CniError> {
    let outcome = async {
        Netlink::connect()?
            .remove_link(&attachment.host_interface())
            .await
    }
    .await;
    outcome
        .map(drop)
        .map_err(|error| network_error("cannot remove the interface", &error))
}
