//! Reads the flows that a Hubble client requested from the flow buffer, at the client's own pace.

use std::sync::Arc;
use std::time::SystemTime;
use std::vec;

use tokio::sync::watch;
use tokio::task::yield_now;

use super::filter::Filters;
use crate::flows::flow::Flow;
use crate::flows::ring::{CHUNK_LEN, Entry, FlowRing, LostEvents};

/// Describes which flows a Hubble client requested: filters, time range and number of flows.
#[derive(Debug)]
pub(super) struct Selection {
    pub(super) filters: Filters,
    pub(super) since: Option<SystemTime>,
    pub(super) until: Option<SystemTime>,
    pub(super) amount: Amount,
    /// Whether the stream stays open and delivers new flows.
    pub(super) follow: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Amount {
    /// The client wants no flows that were recorded before its request.
    None,
    All,
    First(u64),
    Last(u64),
}

/// One item in a client's stream: a flow, or a notice about lost events or missed flows.
#[derive(Clone, Debug)]
pub(super) enum Item {
    Flow(Arc<Flow>),
    /// Events that were lost between the datapath and the agent.
    Lost(LostEvents),
    /// Number of flows that were overwritten before the client could get them.
    Missed(u64),
}

/// A client's read cursor in the ring buffer of recent flows. Its memory use stays small, even if
/// the client reads slowly or requests many flows.
#[derive(Debug)]
pub(super) struct FlowReader {
    ring: watch::Receiver<FlowRing>,
    filters: Filters,
    since: Option<SystemTime>,
    until: Option<SystemTime>,
    /// The sequence number of the next ring buffer entry to read.
    position: u64,
    /// The ring buffer sequence number at which reading ends, or `u64::MAX` to keep streaming new
    /// flows.
    end: u64,
    /// The number of flows left to send before the client's requested limit is reached.
    remaining: u64,
    missed: u64,
    chunk: vec::IntoIter<Entry>,
}

impl FlowReader {
    /// Creates a reader that starts at the oldest flow that `selection` asks for. If flows in the
    /// requested time range were already overwritten, the reader reports their number first.
    pub(super) async fn new(ring: watch::Receiver<FlowRing>, selection: Selection) -> Self {
        let Selection {
            filters,
            since,
            until,
            amount,
            follow,
        } = selection;
        let buffered;
        let overwritten;
        {
            let ring = ring.borrow();
            buffered = ring.first()..ring.end();
            overwritten = since.map_or(0, |since| ring.overwritten_since(since));
        }

        let mut reader = Self {
            ring,
            filters,
            since,
            until,
            position: if amount == Amount::None {
                buffered.end
            } else {
                buffered.start
            },
            end: if follow { u64::MAX } else { buffered.end },
            remaining: u64::MAX,
            missed: overwritten,
            chunk: vec::IntoIter::default(),
        };
        match amount {
            Amount::First(number) => reader.remaining = number,
            Amount::Last(number) => reader.go_to_last(number, buffered.end).await,
            Amount::None | Amount::All => {}
        }
        reader
    }

    /// Returns the next flow or loss notice for the client, or `None` when the stream ends or the
    /// agent stops.
    pub(super) async fn next(&mut self) -> Option<Item> {
        loop {
            if self.missed > 0 {
                return Some(Item::Missed(std::mem::take(&mut self.missed)));
            }
            if self.remaining == 0 {
                return None;
            }

            while let Some(entry) = self.chunk.next() {
                match entry {
                    Entry::Flow(flow) if self.selects(&flow) => {
                        self.remaining -= 1;
                        return Some(Item::Flow(flow));
                    }
                    Entry::Lost(lost) if self.includes(lost.time) => {
                        return Some(Item::Lost(*lost));
                    }
                    Entry::Flow(_) | Entry::Lost(_) | Entry::Requests(_) => {}
                }
            }

            if self.position >= self.end {
                return None;
            }
            self.read_chunk().await?;
        }
    }

    /// Copies the next chunk of entries from the flow buffer, or waits for new flows if there are
    /// none. Returns `None` if the agent stops.
    async fn read_chunk(&mut self) -> Option<()> {
        let chunk = self.ring.borrow_and_update().read(self.position..self.end);
        self.missed = chunk.missed;
        self.position = chunk.end;
        if self.missed > 0 {
            self.ring.borrow().missed.inc_by(self.missed);
        } else if chunk.entries.is_empty() {
            self.ring.changed().await.ok()?;
        }
        self.chunk = chunk.entries.into_iter();
        yield_now().await;
        Some(())
    }

    /// Positions the reader before the last `number` matching flows, or at the start of the flow buffer
    /// if fewer flows match.
    async fn go_to_last(&mut self, number: u64, end: u64) {
        let mut position = end;
        let mut selected_flows = 0;
        while selected_flows < number {
            let begin = position.saturating_sub(CHUNK_LEN as u64);
            let chunk = self.ring.borrow().read(begin..position);
            if chunk.entries.is_empty() {
                break;
            }
            for entry in chunk.entries.iter().rev() {
                position -= 1;
                selected_flows +=
                    u64::from(matches!(entry, Entry::Flow(flow) if self.selects(flow)));
                if selected_flows == number {
                    break;
                }
            }
            yield_now().await;
        }

        self.position = position;
        if selected_flows == number {
            // The ring buffer still holds as many flows as the client requested, so do not tell the
            // client about older flows that were overwritten.
            self.missed = 0;
        }
    }

    fn selects(&self, flow: &Flow) -> bool {
        self.includes(flow.time) && self.filters.matches(flow)
    }

    fn includes(&self, time: SystemTime) -> bool {
        self.since.is_none_or(|since| time >= since) && self.until.is_none_or(|until| time <= until)
    }
}

#[cfg(test)]
mod tests;
