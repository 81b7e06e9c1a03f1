//! Faults that tests inject into the programs.

/// A deliberate fault in the test build of the BPF programs: either a bug that the tests must
/// detect, or an error that the programs must handle.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InjectedFault {
    /// Every TCP packet with an ACK flag passes, even if it belongs to no connection.
    PolicySkippedForReplies = 1,
    /// The IP header checksum of packets to a pod is wrong by one.
    ChecksumOffByOne = 2,
    /// Replies and `getpeername` show a wrong port of the service.
    WrongReverseEntry = 3,
    /// A service keeps the backends that it had at its first use.
    StaleBackend = 4,
    /// A program writes to a part of the packet that the kernel protects.
    RefusedWrite = 5,
    /// Cached flows stay valid after the maps have changed.
    StaleFlowCache = 6,
}

/// Number of addresses in the benchmark of ipcache lookups, a power of two.
pub const TRIAL_ADDRESSES: u32 = 1 << 19;

impl InjectedFault {
    /// The faults that are bugs: the tests must fail with each of them.
    pub const BUGS: [Self; 5] = [
        Self::PolicySkippedForReplies,
        Self::ChecksumOffByOne,
        Self::WrongReverseEntry,
        Self::StaleBackend,
        Self::StaleFlowCache,
    ];
}
