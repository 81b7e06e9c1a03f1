//! The fields of the messages that the proxy reads or writes (`common/message/*.json` of Kafka 4.4).
//!
//! Newer versions of several APIs use topic IDs instead of names. The proxy hides these versions from clients.

use landbridge_kvstore_schema::KafkaApi;

use self::Kind::{
    Acks, Array, Bytes, Error, Fixed, Index, Indexes, Ints, MaxWait, Name, Names, Partitions,
    Session, Text, Topics, Unset,
};

/// The request and response fields of a Kafka API, for versions up to `max_version`.
pub(super) struct Layout {
    api: KafkaApi,
    pub(super) max_version: i16,
    /// The first version of the Kafka API that uses compact lengths and tagged fields.
    pub(super) flexible: i16,
    /// The request fields. Empty for an API without topics, for which the proxy only needs the
    /// response fields to write a denial.
    pub(super) request: &'static [Field],
    pub(super) response: &'static [Field],
}

/// A message field, with the first and the last API version that contain it.
pub(super) struct Field(pub(super) Kind, pub(super) i16, pub(super) i16);

#[derive(Clone, Copy)]
pub(super) enum Kind {
    /// A fixed-size field with the given length in bytes. The proxy sets it to zero in the Kafka
    /// messages that it generates.
    Fixed(usize),
    /// A fixed-size field with the given length in bytes. The proxy sets it to -1 in the Kafka
    /// messages that it generates.
    Unset(usize),
    Text,
    Bytes,
    /// An array of 32-bit numbers.
    Ints,
    Array(&'static [Field]),
    /// An array with one structure per Kafka topic. Each structure contains a `Name` field.
    Topics(&'static [Field]),
    /// An array of the names of topics.
    Names,
    Name,
    /// An array with one structure per partition of a topic. Each structure contains an `Index`
    /// field.
    Partitions(&'static [Field]),
    /// An array of the indexes of partitions.
    Indexes,
    Index,
    Error,
    Acks,
    MaxWait,
    /// The two fields that identify a Kafka fetch session: its ID and its epoch (a request
    /// counter).
    Session,
}

const fn all(kind: Kind) -> Field {
    Field(kind, 0, i16::MAX)
}

const fn since(version: i16, kind: Kind) -> Field {
    Field(kind, version, i16::MAX)
}

macro_rules! layout {
    ($key:literal up to $max:literal, flexible $flexible:literal: [$($request:expr),*] => [$($response:expr),*]) => {
        Layout { api: KafkaApi($key), max_version: $max, flexible: $flexible, request: &[$($request),*], response: &[$($response),*] }
    };
}

/// A list of topics with only an error code for each partition.
const ERRORS: Field = all(Topics(&[
    all(Name),
    all(Partitions(&[all(Index), all(Error)])),
]));
const OFFSETS: Kind = Topics(&[
    all(Name),
    all(Partitions(&[
        all(Index),
        all(Unset(8)),
        since(5, Unset(4)),
        all(Text),
        all(Error),
    ])),
]);
const INDEXES: Kind = Topics(&[all(Name), all(Indexes)]);

/// The message layouts of the supported Kafka APIs. Fields after the last topic list are
/// omitted, unless the proxy generates the whole message.
#[rustfmt::skip]
static LAYOUTS: [Layout; 23] = [
    // `Produce` appends records to partitions.
    layout!(0 up to 12, flexible 9:
        [since(3, Text), all(Acks), all(Fixed(4)), all(Topics(&[all(Name), all(Partitions(&[all(Index), all(Bytes)]))]))]
        => [all(Topics(&[all(Name), all(Partitions(&[
            all(Index), all(Error), all(Unset(8)), since(2, Unset(8)), since(5, Unset(8)),
            since(8, Array(&[all(Fixed(4)), all(Text)])), since(8, Text)]))]))]),
    // `Fetch` reads records from partitions.
    layout!(1 up to 12, flexible 12:
        [all(Fixed(4)), all(MaxWait), all(Fixed(4)), since(3, Fixed(4)), since(4, Fixed(1)), since(7, Session),
         all(Topics(&[all(Name), all(Partitions(&[
            all(Index), since(9, Fixed(4)), all(Fixed(8)), since(12, Fixed(4)), since(5, Fixed(8)), all(Fixed(4))]))]))]
        => [since(1, Fixed(4)), since(7, Fixed(6)), all(Topics(&[all(Name), all(Partitions(&[
            all(Index), all(Error), all(Unset(8)), since(4, Unset(8)), since(5, Unset(8)),
            since(4, Array(&[all(Fixed(16))])), since(11, Unset(4)), all(Bytes)]))]))]),
    // `ListOffsets` looks up partition offsets by timestamp.
    layout!(2 up to 11, flexible 6:
        [all(Fixed(4)), since(2, Fixed(1)), all(Topics(&[all(Name), all(Partitions(&[
            all(Index), since(4, Fixed(4)), all(Fixed(8)), Field(Fixed(4), 0, 0)]))]))]
        => [since(2, Fixed(4)), all(Topics(&[all(Name), all(Partitions(&[
            all(Index), all(Error), Field(Array(&[all(Fixed(8))]), 0, 0), since(1, Unset(16)), since(4, Unset(4))]))]))]),
    // `Metadata` lists brokers, topics and partition leaders.
    layout!(3 up to 13, flexible 9:
        [all(Topics(&[since(10, Fixed(16)), all(Name)]))]
        => [since(3, Fixed(4)), all(Array(&[all(Fixed(4)), all(Text), all(Fixed(4)), since(1, Text)])), since(2, Text),
            since(1, Fixed(4)),
            all(Topics(&[all(Error), all(Name), since(10, Fixed(16)), since(1, Fixed(1)),
                all(Array(&[all(Fixed(10)), since(7, Fixed(4)), all(Ints), all(Ints), since(5, Ints)])), since(8, Fixed(4))]))]),
    // `OffsetCommit` saves how far a consumer group has read.
    layout!(8 up to 9, flexible 8:
        [all(Text), since(1, Fixed(4)), since(1, Text), since(7, Text), Field(Fixed(8), 2, 4),
         all(Topics(&[all(Name), all(Partitions(&[all(Index), all(Fixed(8)), since(6, Fixed(4)), Field(Fixed(8), 1, 1), all(Text)]))]))]
        => [since(3, Fixed(4)), ERRORS]),
    // `OffsetFetch` returns how far a consumer group has read.
    layout!(9 up to 9, flexible 6:
        [Field(Text, 0, 7), Field(INDEXES, 0, 7), since(8, Array(&[all(Text), since(9, Text), since(9, Fixed(4)), all(INDEXES)]))]
        => [since(3, Fixed(4)), Field(OFFSETS, 0, 7), since(8, Array(&[all(Text), all(OFFSETS), all(Fixed(2))]))]),
    // `CreateTopics` adds topics to the Kafka cluster.
    layout!(19 up to 7, flexible 5:
        [all(Topics(&[all(Name), all(Fixed(6)), all(Array(&[all(Fixed(4)), all(Ints)])), all(Array(&[all(Text), all(Text)]))]))]
        => [since(2, Fixed(4)), all(Topics(&[all(Name), since(7, Fixed(16)), all(Error), since(1, Text), since(5, Unset(6)),
            since(5, Array(&[all(Text), all(Text), all(Fixed(3))]))]))]),
    // `DeleteTopics` removes topics from the Kafka cluster.
    layout!(20 up to 5, flexible 4: [all(Names)] => [since(1, Fixed(4)), all(Topics(&[all(Name), all(Error), since(5, Text)]))]),
    // `DeleteRecords` deletes a partition's records before an offset.
    layout!(21 up to 2, flexible 2:
        [all(Topics(&[all(Name), all(Partitions(&[all(Index), all(Fixed(8))]))]))]
        => [all(Fixed(4)), all(Topics(&[all(Name), all(Partitions(&[all(Index), all(Unset(8)), all(Error)]))]))]),
    // `OffsetForLeaderEpoch` returns the offset at which a partition leader's term ended.
    layout!(23 up to 4, flexible 4:
        [since(3, Fixed(4)), all(Topics(&[all(Name), all(Partitions(&[all(Index), since(2, Fixed(4)), all(Fixed(4))]))]))]
        => [since(2, Fixed(4)), all(Topics(&[all(Name), all(Partitions(&[all(Error), all(Index), since(1, Unset(4)), all(Unset(8))]))]))]),
    // `AddPartitionsToTxn` adds partitions to a transaction. Later versions are omitted, because
    // only brokers use them.
    layout!(24 up to 3, flexible 3: [all(Text), all(Fixed(10)), all(INDEXES)] => [all(Fixed(4)), ERRORS]),
    // `TxnOffsetCommit` saves a consumer group's offsets as part of a transaction.
    layout!(28 up to 5, flexible 3:
        [all(Text), all(Text), all(Fixed(10)), since(3, Fixed(4)), since(3, Text), since(3, Text),
         all(Topics(&[all(Name), all(Partitions(&[all(Index), all(Fixed(8)), since(2, Fixed(4)), all(Text)]))]))]
        => [all(Fixed(4)), ERRORS]),
    // `CreatePartitions` adds partitions to existing topics.
    layout!(37 up to 3, flexible 2:
        [all(Topics(&[all(Name), all(Fixed(4)), all(Array(&[all(Ints)]))]))]
        => [all(Fixed(4)), all(Topics(&[all(Name), all(Error), all(Text)]))]),
    // `DescribeTopicPartitions` lists partitions with their leaders and replicas.
    layout!(75 up to 0, flexible 0:
        [all(Topics(&[all(Name)]))]
        => [all(Fixed(4)), all(Topics(&[all(Error), all(Name), all(Fixed(17)),
            all(Array(&[all(Fixed(14)), all(Ints), all(Ints), all(Ints), all(Ints), all(Ints)])), all(Fixed(4))]))]),
    // `FindCoordinator` finds the broker that manages a consumer group or transaction. Later
    // versions are omitted, because their response must echo the IDs in the request.
    layout!(10 up to 3, flexible 3: [] => [since(1, Fixed(4)), all(Error), since(1, Text), all(Unset(4)), all(Text), all(Unset(4))]),
    // `JoinGroup` adds a member to a consumer group.
    layout!(11 up to 9, flexible 6: [] => [
        since(2, Fixed(4)), all(Error), all(Unset(4)), since(7, Text), all(Text), all(Text), since(9, Fixed(1)), all(Text), all(Ints)]),
    // `Heartbeat` keeps a consumer's group membership alive.
    layout!(12 up to 4, flexible 4: [] => [since(1, Fixed(4)), all(Error)]),
    // `LeaveGroup` removes members from a consumer group.
    layout!(13 up to 5, flexible 4: [] => [since(1, Fixed(4)), all(Error), since(3, Ints)]),
    // `SyncGroup` distributes partition assignments to the members of a consumer group.
    layout!(14 up to 5, flexible 4: [] => [since(1, Fixed(4)), all(Error), since(5, Text), since(5, Text), all(Bytes)]),
    // `InitProducerId` assigns an ID to an idempotent or transactional producer.
    layout!(22 up to 6, flexible 2: [] => [all(Fixed(4)), all(Error), all(Unset(10)), since(6, Unset(10))]),
    // `AddOffsetsToTxn` includes a consumer group's offsets in a transaction.
    layout!(25 up to 4, flexible 3: [] => [all(Fixed(4)), all(Error)]),
    // `EndTxn` commits or aborts a transaction.
    layout!(26 up to 5, flexible 3: [] => [all(Fixed(4)), all(Error), since(5, Unset(10))]),
    // `ConsumerGroupHeartbeat` maintains membership in Kafka's newer consumer group protocol.
    layout!(68 up to 1, flexible 0: [] => [all(Fixed(4)), all(Error), all(Text), all(Text), all(Fixed(8)), all(Unset(1))]),
];

impl Layout {
    pub(super) fn of(api: KafkaApi) -> Option<&'static Self> {
        LAYOUTS.iter().find(|layout| layout.api == api)
    }

    pub(super) const fn has_topics(&self) -> bool {
        !self.request.is_empty()
    }

    #[cfg(test)]
    pub(super) fn all() -> impl Iterator<Item = (KafkaApi, &'static Self)> {
        LAYOUTS.iter().map(|layout| (layout.api, layout))
    }
}
