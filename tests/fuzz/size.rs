//! Sizes up to slightly above `max_payload`, in three bytes of input. Most are small, and many are
//! near a power of two, where buffers change.

use arbitrary::Arbitrary;

#[derive(Arbitrary, Clone, Copy, Debug)]
pub(crate) enum Size {
    Small(u8),
    Medium(u16),
    /// A size near a power of two.
    Power(u8, u8),
}

/// The default of `max_payload`.
#[allow(dead_code, reason = "not every target has payloads")]
pub(crate) const PAYLOAD_MAX: usize = 1 << POWER_MAX;
const POWER_MAX: u8 = 20;
const RANGE: usize = 32;

impl Size {
    pub(crate) fn bytes(self) -> usize {
        match self {
            Size::Small(bytes) => bytes.into(),
            Size::Medium(bytes) => bytes.into(),
            Size::Power(power, off) => {
                let middle = 1_usize << (power % (POWER_MAX + 1));
                (middle + usize::from(off) % (2 * RANGE)).saturating_sub(RANGE)
            }
        }
    }
}
