//! Representations of a consumer's progress: in its log, in a backup, and for transfer to another
//! server.
//!
//! | file | contents |
//! |---|---|
//! | `state` | a consumer's persistent state, and its log records |
//! | `portable` | the part of the progress that nats-server also has |
//! | `backup` | the same, as JSON in a backup |
//! | `ranges` | a set of sequences |

mod backup;
mod portable;
mod ranges;
pub mod state;

pub use backup::BackupProgress;
pub use portable::{PortablePending, PortableProgress};
pub use ranges::SequenceSet;
pub use state::{ConsumerState, MalformedRecord, SavedKeys, SequencePair};
