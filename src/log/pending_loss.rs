//! The value of [`crate::PENDING_LOSS_STATE`]: a loss at the end of a log whose sequences the
//! stream has yet to skip. *Control path.*

use crate::Sequence;
use crate::losses::LossCause;
use trunkline_base::codec::{Decode, Encode};

/// Starts the value for a damaged newest segment. Only `store repair` stores such a value. Release
/// 0.7 takes it for a lost majority, and skips more sequences.
const DAMAGE_PREFIX: &[u8] = b"damage";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PendingLoss {
    pub cause: LossCause,
    /// A sequence that the stream is known to have reached, or 0.
    pub floor: Sequence,
}

impl PendingLoss {
    pub fn from_state(value: &[u8]) -> PendingLoss {
        // The value is the name of the cause, which the floor may follow. Any unknown name counts
        // as a lost majority.
        let (cause, mut rest) = if value.is_empty() {
            (LossCause::PowerCut, value)
        } else if let Some(rest) = value.strip_prefix(DAMAGE_PREFIX) {
            (LossCause::Damage, rest)
        } else {
            let rest = value.strip_prefix(LossCause::LostMajority.as_state());
            (LossCause::LostMajority, rest.unwrap_or_default())
        };

        let floor = rest.take_varint().unwrap_or(0);
        PendingLoss { cause, floor }
    }

    pub(crate) fn to_state(self) -> Vec<u8> {
        if self.cause != LossCause::Damage {
            return self.cause.as_state_with_floor(self.floor);
        }
        let mut value = DAMAGE_PREFIX.to_vec();
        value.put_varint(self.floor);
        value
    }
}
