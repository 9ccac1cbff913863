//! Works on the saved states (named values stored in the log) of a stream that is not running: at
//! startup, and in the store commands.

mod portable;
mod repair;
mod rewinding;
mod unloaded;

use super::saved::{Created, parse_progress, parse_state, work};
use super::service::Services;
use super::sourcing::{POSITIONS, is_valid_positions};
use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::stream::core::LOST_WORK_STATE;
use trunkline_api::ledger::LostWork;
use trunkline_log::tap::ERASED_STATE;
use trunkline_log::{APPLIED_STATE, LOSSES_STATE, PENDING_LOSS_STATE, SavedState};

pub use super::saved::States;
pub use portable::{read_portable, save_portable};
pub use repair::RepairedStates;
pub use rewinding::{is_identity_of, raise_limits, rewind_consumers, rewind_sources};
pub use unloaded::UnloadedStream;

/// The states about the log itself, which count as readable whatever their value.
const LOG_STATES: [&[u8]; 4] = [
    APPLIED_STATE,
    PENDING_LOSS_STATE,
    LOSSES_STATE,
    ERASED_STATE,
];

/// Whether startup would be able to parse this state.
pub fn is_readable(name: &[u8], saved: &SavedState, services: Services) -> bool {
    // The name of a fast batch without an id ends in a dot, like that of a configuration.
    if name.starts_with(work::PREFIX) {
        return true;
    }

    // The name `.` holds the stream's configuration, and `NAME.` holds a consumer's.
    match name.strip_suffix(b".") {
        Some(b"") => parse_state::<Created<StreamConfig>>(saved).is_some(),
        Some(_) => parse_state::<Created<ConsumerConfig>>(saved).is_some(),
        None if name == POSITIONS => is_valid_positions(saved),
        None if name.starts_with(LOST_WORK_STATE) => LostWork::read(&saved.value).is_some(),
        None => match services.for_state(name) {
            Some(format) => (format.is_readable)(saved),
            None => LOG_STATES.contains(&name) || parse_progress(saved).is_some(),
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_fast_batch_without_an_id_is_not_taken_for_a_damaged_consumer() {
        let saved = SavedState {
            value: b"[1,1,0,10,10,false]".to_vec(),
            changes: Vec::new(),
        };
        assert!(is_readable(work::BATCH_PREFIX, &saved, Services::NONE));
    }
}
