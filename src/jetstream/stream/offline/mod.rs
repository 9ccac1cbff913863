//! Works on the saved states (named values stored in the log) of a stream that is not running: at
//! startup, and in the store commands.

mod portable;
mod repair;
mod rewinding;
mod unloaded;

use super::saved::{Created, progress, read, work};
use super::service::Services;
use super::sourcing::{POSITIONS, are_positions};
use crate::config::StreamConfig;
use crate::consumer::config::ConsumerConfig;
use crate::stream::core::LOST_WORK;
use trunkline_api::ledger::LostWork;
use trunkline_log::tap::ERASED_STATE;
use trunkline_log::{LOSS_STATE, LOSSES_STATE, MARK_STATE, SavedState};

pub use portable::{read_portable, save_portable};
pub use repair::{RepairedStates, States};
pub use rewinding::{is_identity_of, make_room, rewind_consumers, rewind_sources};
pub use unloaded::UnloadedStream;

/// Whether startup would be able to parse this state.
pub fn is_readable(name: &[u8], saved: &SavedState, services: Services) -> bool {
    // The name `.` holds the stream's configuration, and `NAME.` holds a consumer's.
    match name.strip_suffix(b".") {
        Some(b"") => read::<Created<StreamConfig>>(saved).is_some(),
        Some(_) => read::<Created<ConsumerConfig>>(saved).is_some(),
        None if name.starts_with(work::PREFIX) => true,
        None if name == POSITIONS => are_positions(saved),
        None if name.starts_with(LOST_WORK) => LostWork::read(&saved.value).is_some(),
        None => match services.of_state(name) {
            Some(format) => (format.is_readable)(saved),
            None => {
                [MARK_STATE, LOSS_STATE, LOSSES_STATE, ERASED_STATE].contains(&name)
                    || progress(saved).is_some()
            }
        },
    }
}
