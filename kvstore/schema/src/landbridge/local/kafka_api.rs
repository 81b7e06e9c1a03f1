//! The kinds of requests to Kafka ("Api Keys" in the guide to its protocol, version 4.4).

use std::fmt;

use serde::{Deserialize, Serialize};

/// In the order of their keys.
const NAMES: &str = "\
    Produce Fetch ListOffsets Metadata LeaderAndIsr StopReplica UpdateMetadata ControlledShutdown OffsetCommit OffsetFetch \
    FindCoordinator JoinGroup Heartbeat LeaveGroup SyncGroup DescribeGroups ListGroups SaslHandshake ApiVersions \
    CreateTopics DeleteTopics DeleteRecords InitProducerId OffsetForLeaderEpoch AddPartitionsToTxn AddOffsetsToTxn EndTxn \
    WriteTxnMarkers TxnOffsetCommit DescribeAcls CreateAcls DeleteAcls DescribeConfigs AlterConfigs AlterReplicaLogDirs \
    DescribeLogDirs SaslAuthenticate CreatePartitions CreateDelegationToken RenewDelegationToken ExpireDelegationToken \
    DescribeDelegationToken DeleteGroups ElectLeaders IncrementalAlterConfigs AlterPartitionReassignments \
    ListPartitionReassignments OffsetDelete DescribeClientQuotas AlterClientQuotas DescribeUserScramCredentials \
    AlterUserScramCredentials Vote BeginQuorumEpoch EndQuorumEpoch DescribeQuorum AlterPartition UpdateFeatures Envelope \
    FetchSnapshot DescribeCluster DescribeProducers BrokerRegistration BrokerHeartbeat UnregisterBroker \
    DescribeTransactions ListTransactions AllocateProducerIds ConsumerGroupHeartbeat ConsumerGroupDescribe \
    ControllerRegistration GetTelemetrySubscriptions PushTelemetry AssignReplicasToDirs ListConfigResources \
    DescribeTopicPartitions ShareGroupHeartbeat ShareGroupDescribe ShareFetch ShareAcknowledge AddRaftVoter \
    RemoveRaftVoter UpdateRaftVoter InitializeShareGroupState ReadShareGroupState WriteShareGroupState \
    DeleteShareGroupState ReadShareGroupStateSummary StreamsGroupHeartbeat StreamsGroupDescribe DescribeShareGroupOffsets \
    AlterShareGroupOffsets DeleteShareGroupOffsets";

/// An API of Kafka, by its key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KafkaApi(pub i16);

impl KafkaApi {
    pub const PRODUCE: Self = Self(0);
    pub const FETCH: Self = Self(1);
    pub const SASL_HANDSHAKE: Self = Self(17);
    pub const API_VERSIONS: Self = Self(18);

    /// Finds an API by Kafka's or Cilium's name, in any case.
    pub fn named(name: &str) -> Option<Self> {
        let name = if name.eq_ignore_ascii_case("offsets") {
            "ListOffsets"
        } else {
            name
        };
        (0..)
            .zip(NAMES.split(' '))
            .find(|(_, known)| known.eq_ignore_ascii_case(name))
            .map(|(key, _)| Self(key))
    }

    pub fn name(self) -> Option<&'static str> {
        NAMES.split(' ').nth(self.0.try_into().ok()?)
    }

    /// Whether clients need it for any work: versions, SASL and telemetry. It needs no rule.
    pub const fn is_always_allowed(self) -> bool {
        matches!(self.0, 17 | 18 | 36 | 71 | 72)
    }

    /// False for the APIs that only coordinate groups and transactions, or describe them or the cluster.
    pub const fn acts_on_topics(self) -> bool {
        !matches!(self.0, 10..=16 | 22 | 25 | 26 | 60 | 68 | 76)
    }
}

/// In lower case, as in Hubble.
impl fmt::Display for KafkaApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name().unwrap_or("unknown").to_lowercase())
    }
}
