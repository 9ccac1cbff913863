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
        match value.strip_prefix(DAMAGE_PREFIX) {
            Some(mut rest) => PendingLoss {
                cause: LossCause::Damage,
                floor: rest.take_varint().unwrap_or(0),
            },
            None => PendingLoss {
                cause: LossCause::from_state(value),
                floor: LossCause::floor_in_state(value),
            },
        }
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
