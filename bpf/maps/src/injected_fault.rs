//! Faults that tests inject into the programs.

/// A deliberate fault in the test build of the BPF programs: either a bug that the tests must
/// detect, or an error that the programs must handle.
#[repr(u32)]
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum InjectedFault {
    /// Simulates a bug that lets every TCP packet with the ACK flag bypass network policy, even if
    /// the packet belongs to no connection.
    PolicySkippedForReplies = 1,
    /// Simulates a bug that makes the IP header checksum of packets to a pod wrong by one.
    ChecksumOffByOne = 2,
    /// Simulates a bug in reverse NAT, so that replies and `getpeername` show the wrong service
    /// port.
    WrongReverseEntry = 3,
    /// Simulates a bug that makes a service ignore all backend updates after its first use.
    StaleBackend = 4,
    /// Makes a packet write fail by using an offset that the kernel rejects, to test error
    /// handling.
    RefusedWrite = 5,
    /// Simulates a bug in which the flow cache is not invalidated when the BPF maps change.
    StaleFlowCache = 6,
}

/// Number of addresses in the benchmark of ipcache lookups, a power of two.
pub const TRIAL_ADDRESSES: u32 = 1 << 19;

impl InjectedFault {
    /// The injected faults that simulate bugs. Each must make a test fail, which shows that the
    /// tests can detect such a bug.
    pub const BUGS: [Self; 5] = [
        Self::PolicySkippedForReplies,
        Self::ChecksumOffByOne,
        Self::WrongReverseEntry,
        Self::StaleBackend,
        Self::StaleFlowCache,
    ];
}
