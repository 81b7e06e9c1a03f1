//! Limits the rate of packets that leave through an interface, with the queueing discipline `tbf` (token bucket
//! filter).

use std::time::Duration;

use futures_util::StreamExt;
use rtnetlink::packet_core::{
    DefaultNla, NLM_F_ACK, NLM_F_CREATE, NLM_F_REPLACE, NLM_F_REQUEST, NetlinkMessage,
    NetlinkPayload,
};
use rtnetlink::packet_route::RouteNetlinkMessage;
use rtnetlink::packet_route::tc::{TcAttribute, TcHandle, TcMessage, TcOption};

use super::{Netlink, NetlinkError};

/// The netlink attribute types that configure the `tbf` qdisc (`linux/pkt_sched.h`).
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_RATE64: u16 = 4;
const TCA_TBF_BURST: u16 = 6;
/// The traffic control code for the Ethernet link layer (`TC_LINKLAYER_ETHERNET`).
const ETHERNET: u8 = 1;

/// The burst size, as a duration at the configured rate. A burst is at least [`MIN_BURST`] bytes.
const BURST: Duration = Duration::from_millis(50);
/// The minimum burst size in bytes. The kernel passes TCP segments on in packets of up to 64 KiB.
const MIN_BURST: u64 = 64 << 10;
/// Maximum queueing delay. Packets that would wait longer are dropped, so that TCP slows down.
const LATENCY: Duration = Duration::from_millis(50);

impl Netlink {
    /// Limits an interface's egress traffic to `rate` bits per second. Does nothing if `rate` is 0.
    pub(crate) async fn limit_rate(&self, index: u32, rate: u64) -> Result<(), NetlinkError> {
        if rate == 0 {
            return Ok(());
        }

        let mut message = TcMessage::with_index(i32::try_from(index).unwrap_or(i32::MAX));
        message.header.parent = TcHandle::ROOT;
        message.attributes = vec![
            TcAttribute::Kind("tbf".to_owned()),
            TcAttribute::Options(token_bucket(rate / 8)),
        ];

        let action = format!("limit the rate of interface {index} to {rate} bit/s");
        self.change_qdisc(
            RouteNetlinkMessage::NewQueueDiscipline(message),
            NLM_F_CREATE | NLM_F_REPLACE,
            action,
        )
        .await
    }

    /// Sends a raw netlink request that adds, replaces or deletes a qdisc. The `rtnetlink` crate only
    /// has request builders for a few kinds of qdisc.
    pub(super) async fn change_qdisc(
        &self,
        message: RouteNetlinkMessage,
        flags: u16,
        action: String,
    ) -> Result<(), NetlinkError> {
        let mut request = NetlinkMessage::from(message);
        request.header.flags = NLM_F_REQUEST | NLM_F_ACK | flags;

        let failed = || super::failed(action.clone());
        let mut replies = self.handle.clone().request(request).map_err(failed())?;
        while let Some(reply) = replies.next().await {
            if let NetlinkPayload::Error(error) = reply.payload {
                return Err(failed()(rtnetlink::Error::NetlinkError(error)));
            }
        }
        Ok(())
    }
}

/// The options of `tbf` for a rate in bytes per second.
fn token_bucket(rate: u64) -> Vec<TcOption> {
    let bytes_within = |time: Duration| {
        u32::try_from(u128::from(rate) * time.as_millis() / 1000).unwrap_or(u32::MAX)
    };
    let burst = bytes_within(BURST).max(u32::try_from(MIN_BURST).unwrap_or(u32::MAX));
    let limit = burst.saturating_add(bytes_within(LATENCY));

    // Encode `struct tc_tbf_qopt`: rate and peak rate (12 bytes each), then limit, buffer and MTU.
    // The buffer field stays zero, because the burst size is passed in `TCA_TBF_BURST`.
    let mut parameters = [0; 36];
    parameters[1] = ETHERNET;
    parameters[8..12].copy_from_slice(&u32::try_from(rate).unwrap_or(u32::MAX).to_ne_bytes());
    parameters[24..28].copy_from_slice(&limit.to_ne_bytes());

    let option = |kind, value: &[u8]| TcOption::Other(DefaultNla::new(kind, value.to_vec()));
    vec![
        option(TCA_TBF_PARMS, &parameters),
        option(TCA_TBF_RATE64, &rate.to_ne_bytes()),
        option(TCA_TBF_BURST, &burst.to_ne_bytes()),
    ]
}
