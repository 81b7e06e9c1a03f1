//! A hash that is the same on every node, for Maglev tables and for the choice of backends.
//!
//! It uses 64-bit multiplications and shifts only, because the BPF machine has no wider ones.

use landbridge_bpf_maps::Address;

#[derive(Clone, Copy, Debug)]
pub struct Hash(u64);

/// The initial state of the hash: 2^64 divided by the golden ratio.
const START: u64 = 0x9e37_79b9_7f4a_7c15;
/// The constants of `MurmurHash3`'s 64-bit finalizer.
pub(crate) const MULTIPLIERS: [u64; 2] = [0xff51_afd7_ed55_8ccd, 0xc4ce_b9fe_1a85_ec53];

impl Hash {
    #[inline(always)]
    #[must_use]
    pub const fn new() -> Self {
        Self(START)
    }

    #[inline(always)]
    #[must_use]
    pub const fn word(self, word: u64) -> Self {
        let mixed = (self.0 ^ word).wrapping_mul(MULTIPLIERS[0]);
        Self(mixed ^ mixed >> 32)
    }

    #[inline(always)]
    #[must_use]
    pub const fn address(self, address: &Address) -> Self {
        let [high, low] = address.halves();
        self.word(high).word(low)
    }

    /// Mixes two ports, given in network byte order, into the hash.
    #[inline(always)]
    #[must_use]
    pub const fn ports(self, first_port: [u8; 2], second_port: [u8; 2]) -> Self {
        let [a, b] = first_port;
        let [c, d] = second_port;
        self.word(u32::from_be_bytes([a, b, c, d]) as u64)
    }

    #[inline(always)]
    #[must_use]
    pub const fn end(self) -> u64 {
        self.word(START).0
    }
}

impl Default for Hash {
    fn default() -> Self {
        Self::new()
    }
}
