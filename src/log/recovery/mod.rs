//! Opens a log from the files that a stop or crash left behind. *Control path.*
//!
//! | file | purpose |
//! |---|---|
//! | `opening` | drives the phases of opening, and emits the file operations |
//! | `opening/planning.rs` | decides which files are segments |
//! | `opening/restoring.rs` | restores the log from its checkpoint |
//! | `opening/replaying.rs` | replays the records of the segments |
//! | `opening/indexing.rs` | reads and writes index files along the way |
//! | `opening/finishing.rs` | reports what was lost |
//! | `holes.rs` | collects the damaged byte ranges that a replica can repair |
//! | `suspect_states.rs` | finds the states that may have lost a record to damage |
//! | `torn_erasures.rs` | distinguishes an erasure torn by a power cut from damage |
//! | `salvage.rs` | finds intact records in files that could not be opened |

mod holes;
pub(crate) mod opening;
pub(crate) mod salvage;
mod suspect_states;
mod torn_erasures;
