//! The progress of a consumer as values: in its log, in a backup, and on its way to another server.
//!
//! | file | what it has |
//! |---|---|
//! | `state` | the state that the log has of a consumer, and its records |
//! | `portable` | the progress as far as nats-server has it too |
//! | `in_backup` | the same in the JSON of a backup |
//! | `ranges` | a set of sequences |

mod in_backup;
mod portable;
mod ranges;
pub mod state;

pub use in_backup::BackupProgress;
pub use portable::{PortablePending, PortableProgress};
pub use ranges::SequenceSet;
pub use state::{ConsumerState, Malformed, SavedKeys, SequencePair};
