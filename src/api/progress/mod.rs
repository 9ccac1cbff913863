//! Representations of a consumer's progress: in its log, in a backup, and for transfer to another
//! server.
//!
//! | file | contents |
//! |---|---|
//! | `state` | a consumer's persistent state, and its log records |
//! | `portable` | the part of the progress that nats-server also has |
//! | `in_backup` | the same, as JSON in a backup |
//! | `ranges` | a set of sequences |

mod in_backup;
mod portable;
mod ranges;
pub mod state;

pub use in_backup::BackupProgress;
pub use portable::{PortablePending, PortableProgress};
pub use ranges::SequenceSet;
pub use state::{ConsumerState, Malformed, SavedKeys, SequencePair};
