//! The object files with the BPF programs, embedded at build time.

use aya::EbpfLoader;
#[cfg(feature = "trial")]
use landbridge_bpf_maps::InjectedFault;

// The object file with the BPF programs that nodes run. Its bytes are aligned, because the ELF
// parser requires that.
pub(crate) static RELEASED: &[u8] =
    aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/landbridge.o"));
#[cfg(feature = "trial")]
static TRIAL: &[u8] = aya::include_bytes_aligned!(concat!(env!("OUT_DIR"), "/landbridge-trial.o"));

/// The name of the global constant with which tests enable a deliberate bug ([`InjectedFault`]) in
/// the BPF programs. A value of 0 enables none.
#[cfg(feature = "trial")]
const INJECTED_FAULT: &str = "INJECTED_FAULT";
// The loader borrows the value of a global constant, so the value must be static.
#[cfg(feature = "trial")]
static FAULT_NUMBERS: [u32; 7] = [0, 1, 2, 3, 4, 5, 6];

/// An object file with the BPF programs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[cfg_attr(
    not(feature = "trial"),
    expect(unreachable_pub, reason = "only tests can choose")
)]
pub enum Build {
    /// The production build of the BPF programs.
    Released,
    /// The test build of the BPF programs, with simulated tunnel headers and an optional injected bug.
    #[cfg(feature = "trial")]
    Trial(Option<InjectedFault>),
}

impl Build {
    /// Returns the bytes of the BPF object file. For the test build, also tells `loader` which bug
    /// to inject.
    #[cfg_attr(
        not(feature = "trial"),
        expect(
            unused_variables,
            reason = "the released programs have no further constants"
        )
    )]
    pub(crate) fn prepare(self, loader: &mut EbpfLoader<'_>) -> &'static [u8] {
        match self {
            Self::Released => RELEASED,
            #[cfg(feature = "trial")]
            Self::Trial(fault) => {
                loader.override_global(
                    INJECTED_FAULT,
                    &FAULT_NUMBERS[fault.map_or(0, |fault| fault as usize)],
                    true,
                );
                TRIAL
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tuple_fields_have_a_readable_name_in_map_dumps() {
        let has = |name: &[u8]| RELEASED.windows(name.len()).any(|found| found == name);
        assert!(has(b"\0raw\0") && !has(b"\0__0\0"));
    }
}
