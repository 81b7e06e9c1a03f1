//! Tail calls: some packets need a further program, a [`Step`].

use aya_ebpf::{macros::map, maps::ProgramArray, programs::TcContext};
use landbridge_bpf_maps::{Direction, Reason, Step};
use landbridge_bpf_verdict::ConntrackStatus;

use crate::packet::frame::{Dropped, Outcome};

// The loader fills it before it attaches any program.
#[map]
static STEPS: ProgramArray = ProgramArray::with_max_entries(Step::ALL.len() as u32, 0);

/// Continues with another program, which decides about the packet. Drops the packet if that program is
/// missing.
#[inline(always)]
pub fn tail_call(ctx: &TcContext, step: Step, direction: Direction) -> Outcome {
    // SAFETY: the map has only programs of this type. The call returns only if the slot is empty.
    let _ = unsafe { STEPS.tail_call(ctx, step as u32) };
    Err(Dropped {
        reason: Reason::MISSED_TAIL_CALL,
        direction,
    })
}

/// Arguments for the next program, in the control block of the packet.
#[derive(Clone, Copy)]
pub struct TailCallArgs {
    pub peer: u32,
    /// Result of the conntrack and policy check.
    pub status: ConntrackStatus,
}

impl TailCallArgs {
    /// Stores the arguments. Only the next program reads them, so values of others can be overwritten.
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
        // SAFETY: as above.
        let [peer, status, ..] = unsafe { (*ctx.skb.skb).cb };
        Self {
            peer,
            status: ConntrackStatus(status as u8),
        }
    }
}
