//! Kafka request types, as listed under "Api Keys" in the Kafka protocol guide (version 4.4).

use std::fmt;

use serde::{Deserialize, Serialize};

/// The names of all Kafka APIs, separated by spaces and ordered by API key.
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

/// A Kafka request type, identified by its numeric API key.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct KafkaApi(pub i16);

impl KafkaApi {
    pub const PRODUCE: Self = Self(0);
    pub const FETCH: Self = Self(1);
    pub const SASL_HANDSHAKE: Self = Self(17);
    pub const API_VERSIONS: Self = Self(18);
    const SASL_AUTHENTICATE: Self = Self(36);
    const GET_TELEMETRY_SUBSCRIPTIONS: Self = Self(71);
    const PUSH_TELEMETRY: Self = Self(72);

    /// Looks up a Kafka API by the name that Kafka or Cilium uses for it, ignoring case.
    pub fn named(name: &str) -> Option<Self> {
        let name = if name.eq_ignore_ascii_case("offsets") {
            "ListOffsets"
        } else {
            name
        };
        (0..)
            .zip(NAMES.split(' '))
            .find(|(_, known_name)| known_name.eq_ignore_ascii_case(name))
            .map(|(key, _)| Self(key))
    }

    pub fn name(self) -> Option<&'static str> {
        NAMES.split(' ').nth(self.0.try_into().ok()?)
    }

    /// Whether the API is allowed without a rule because all clients need it. This covers version
    /// negotiation, SASL and telemetry.
    pub const fn is_always_allowed(self) -> bool {
        matches!(
            self,
            Self::SASL_HANDSHAKE
                | Self::API_VERSIONS
                | Self::SASL_AUTHENTICATE
                | Self::GET_TELEMETRY_SUBSCRIPTIONS
                | Self::PUSH_TELEMETRY
        )
    }

    /// Whether requests of this API may act on topics. This is false for the APIs that only
    /// coordinate or describe groups and transactions, or describe the cluster.
    pub const fn acts_on_topics(self) -> bool {
        !matches!(self.0, 10..=16 | 22 | 25 | 26 | 60 | 68 | 76)
    }
}

/// Formats the API name in lower case, as Hubble does.
impl fmt::Display for KafkaApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.name().unwrap_or("unknown").to_lowercase())
    }
}
