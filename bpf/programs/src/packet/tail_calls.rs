//! Tail calls, with which one BPF program hands a packet over to another program (a [`Step`]).

use aya_ebpf::{macros::map, maps::ProgramArray, programs::TcContext};
use landbridge_bpf_maps::{Direction, Reason, Step};
use landbridge_bpf_verdict::ConntrackStatus;
use landbridge_bpf_verdict::icmp_error::IcmpError;

use crate::packet::frame::{Dropped, Outcome};

// The programs that can be tail-called. The loader fills this map before it attaches any program.
#[map]
static STEPS: ProgramArray = ProgramArray::with_max_entries(Step::ALL.len() as u32, 0);

/// Continues with another program, which decides about the packet. Drops the packet if that program is
/// missing.
#[inline(always)]
pub fn tail_call(ctx: &TcContext, step: Step, direction: Direction) -> Outcome {
    // SAFETY: the map contains only tc programs. The tail call returns only if the requested
    // program is missing.
    let _ = unsafe { STEPS.tail_call(ctx, step as u32) };
    Err(Dropped {
        reason: Reason::MISSED_TAIL_CALL,
        direction,
    })
}

/// The arguments for a tail-called program. They are passed in the packet's control block
/// (`skb->cb`).
#[derive(Clone, Copy)]
pub struct TailCallArgs {
    pub peer: u32,
    /// The flags that connection tracking and the policy check have set for the packet, such as
    /// whether it is a reply.
    pub status: ConntrackStatus,
}

impl TailCallArgs {
    /// Stores the arguments in the packet's control block. Only the next program reads them, so
    /// earlier contents can be overwritten.
    #[inline(always)]
    pub fn write(self, ctx: &TcContext) {
        // SAFETY: the kernel passes a valid context to each program of this type.
        unsafe {
            (*ctx.skb.skb).cb[0] = self.peer;
            (*ctx.skb.skb).cb[1] = u32::from(self.status.0);
        }
    }

    #[inline(always)]
    pub fn read(ctx: &TcContext) -> Self {
        // SAFETY: the kernel passes a valid context.
        let [peer, status, ..] = unsafe { (*ctx.skb.skb).cb };
        Self {
            peer,
            status: ConntrackStatus(status as u8),
        }
    }
}

/// The arguments for the tail-called program that answers a packet with an ICMP error. They are
/// packed into [`TailCallArgs::peer`].
#[derive(Clone, Copy)]
pub struct Refusal {
    pub reason: Reason,
    /// The MTU to report with [`Reason::FRAGMENTATION_NEEDED`], otherwise 0.
    pub mtu: u16,
    /// True if the ICMP error goes to a pod, and false if it goes to an external client.
    pub is_for_pod: bool,
}

impl Refusal {
    #[inline(always)]
    pub fn write(self, ctx: &TcContext) {
        let arguments = TailCallArgs {
            peer: u32::from(self.is_for_pod) << 24
                | u32::from(self.mtu) << 8
                | u32::from(self.reason.0),
            status: ConntrackStatus::default(),
        };
        arguments.write(ctx);
    }

    #[inline(always)]
    pub fn read(ctx: &TcContext) -> Self {
        let packed = TailCallArgs::read(ctx).peer;
        Self {
            reason: Reason(packed as u8),
            mtu: (packed >> 8) as u16,
            is_for_pod: packed >> 24 != 0,
        }
    }

    #[inline(always)]
    pub fn error(self) -> IcmpError {
        match self.reason {
            Reason::FRAGMENTATION_NEEDED => IcmpError::PacketTooBig(self.mtu),
            Reason::TTL_EXCEEDED => IcmpError::TimeExceeded,
            _ => IcmpError::PortUnreachable,
        }
    }
}
