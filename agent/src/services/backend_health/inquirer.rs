//! Sends and answers inquiries for outlier detection. An inquiry asks a backend's node why a
//! client's traffic went unanswered, for example because a network policy denied it.

use std::collections::BTreeMap;
use std::future::pending;
use std::time::Instant;

use landbridge_agent_mesh::{
    Inquiry, InquiryAnswer, InquiryMessage, NodeRef, Outliers, PolicyFinding,
};
use landbridge_daemon::chain;
use tracing::debug;

use crate::datapath::view::NodeView;
use crate::health::InquiryChannel;

/// The maximum number of messages from other nodes that outlier detection handles in one batch.
const BATCH_LEN: usize = 64;
/// How many queries about local backends are answered per remote node in one outlier detection
/// interval. The limit exists because each answer costs the reconciler a policy lookup.
const MAX_ANSWERS_PER_NODE: usize = 256;
/// The maximum number of queries about unresponsive local backends that this node answers per
/// outlier detection interval, across all asking nodes.
const MAX_ANSWERS: usize = 2048;

pub(super) struct Inquirer {
    channel: InquiryChannel,
    view: NodeView,
    /// The pending queries about unresponsive backends that were sent in this outlier detection
    /// interval. The key is the node that was asked and the query that it got, which has the
    /// backend's real address. The value has the address by which this cluster knows the backend.
    open: BTreeMap<(NodeRef, Inquiry), Inquiry>,
    /// The unanswered questions about backends from the previous outlier detection interval.
    /// Answers to them are still accepted.
    previously_open: BTreeMap<(NodeRef, Inquiry), Inquiry>,
    /// How many queries about local backends were accepted from each node in the current outlier
    /// detection interval, for rate limiting.
    taken: BTreeMap<NodeRef, usize>,
}

impl Inquirer {
    pub(super) fn new(channel: InquiryChannel, view: NodeView) -> Self {
        Self {
            channel,
            view,
            open: BTreeMap::new(),
            previously_open: BTreeMap::new(),
            taken: BTreeMap::new(),
        }
    }

    /// Starts a new outlier detection interval, and asks the nodes of unresponsive backends why
    /// traffic went unanswered. Questions about local backends are answered immediately.
    pub(super) async fn ask(&mut self, outliers: &mut Outliers) {
        self.previously_open = std::mem::take(&mut self.open);
        self.taken.clear();

        let inquiries = outliers.inquiries(Instant::now());
        let local_inquiries = inquiries.iter().map(|inquiry| (*inquiry, None)).collect();
        for (inquiry, finding) in inquiries.iter().zip(self.check(local_inquiries).await) {
            if let PolicyFinding::Elsewhere { node, real_backend } = finding {
                let mut sent = *inquiry;
                sent.backend.set_ip(real_backend);

                self.send(node.clone(), sent, None);
                self.open.insert((node, sent), *inquiry);
            } else if let Some(answer) = answer(outliers, inquiry, &finding) {
                outliers.apply_answer(Instant::now(), inquiry, &answer);
            }
        }
    }

    /// Waits for other nodes' queries and answers about backends. This method is cancel safe.
    pub(super) async fn receive(&mut self) -> Vec<(NodeRef, InquiryMessage)> {
        let mut messages = Vec::new();
        if self
            .channel
            .receiver
            .recv_many(&mut messages, BATCH_LEN)
            .await
            == 0
        {
            // The health prober, which delivers these messages, has ended. Wait forever, because
            // the agent is about to stop.
            return pending().await;
        }
        messages
    }

    /// Applies other nodes' answers about their backends to outlier detection, and answers their
    /// questions about local backends.
    pub(super) async fn handle(
        &mut self,
        outliers: &mut Outliers,
        messages: Vec<(NodeRef, InquiryMessage)>,
    ) {
        let mut questions = Vec::new();
        for (node, InquiryMessage { inquiry, answer }) in messages {
            match answer {
                Some(answer) => {
                    if let Some(inquiry) = self.take_open(node, inquiry) {
                        outliers.apply_answer(Instant::now(), &inquiry, &answer);
                    }
                }
                None if self.take_from_budget(&node) => questions.push((inquiry, node)),
                None => {}
            }
        }

        let with_askers = questions
            .iter()
            .map(|(inquiry, node)| (*inquiry, Some(node.clone())))
            .collect();
        let findings = self.check(with_askers).await;
        for ((inquiry, node), finding) in questions.into_iter().zip(findings) {
            if let Some(answer) = answer(outliers, &inquiry, &finding) {
                self.send(node, inquiry, Some(answer));
            }
        }
    }

    /// Marks a pending query about a backend as answered if it was `sent` to `node`, and returns
    /// its local form. This ensures that a node can only answer for its own backends.
    fn take_open(&mut self, node: NodeRef, sent: Inquiry) -> Option<Inquiry> {
        let key = (node, sent);
        self.open
            .remove(&key)
            .or_else(|| self.previously_open.remove(&key))
    }

    fn take_from_budget(&mut self, node: &NodeRef) -> bool {
        let total: usize = self.taken.values().sum();
        let node_count = self.taken.entry(node.clone()).or_default();
        let has_room = total < MAX_ANSWERS && *node_count < MAX_ANSWERS_PER_NODE;
        *node_count += usize::from(has_room);
        has_room
    }

    /// Checks for each queried client and backend whether a network policy denies their traffic.
    /// Returns an empty list if the BPF maps cannot be read.
    async fn check(&self, inquiries: Vec<(Inquiry, Option<NodeRef>)>) -> Vec<PolicyFinding> {
        if inquiries.is_empty() {
            return Vec::new();
        }
        let findings = self.view.check_inquiries(inquiries).await;
        findings
            .inspect_err(|error| debug!(error = chain(error), "inquiries not checked"))
            .unwrap_or_default()
    }

    fn send(&self, node: NodeRef, inquiry: Inquiry, answer: Option<InquiryAnswer>) {
        // Drop the message if the queue is full. The client's node repeats its query in the next
        // outlier detection interval.
        let message = InquiryMessage { inquiry, answer };
        let _ = self.channel.sender.try_send((node, message));
    }
}

/// Builds the answer to a query about an unresponsive backend. Returns `None` if the backend is on
/// another node or the policy verdict is unknown.
fn answer(
    outliers: &Outliers,
    inquiry: &Inquiry,
    finding: &PolicyFinding,
) -> Option<InquiryAnswer> {
    let is_denied = match finding {
        PolicyFinding::Denied => true,
        PolicyFinding::Allowed => false,
        PolicyFinding::Elsewhere { .. } | PolicyFinding::Unknown => return None,
    };
    Some(InquiryAnswer {
        is_denied,
        datagrams: outliers.recent_datagrams(inquiry),
    })
}
