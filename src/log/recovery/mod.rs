//! Makes a log of the files that a stop or a crash has left. *Control path.*
//!
//! | file | what it does |
//! |---|---|
//! | `opening` | leads through the phases of an opening, and gives out its orders |
//! | `opening/planning.rs` | decides which files are segments |
//! | `opening/resuming.rs` | takes the log from its checkpoint |
//! | `opening/replaying.rs` | takes in the records of the segments |
//! | `opening/indexing.rs` | reads and writes index files meanwhile |
//! | `opening/finishing.rs` | reports what is lost |
//! | `suspect_states.rs` | finds the states that damage may have cost a record |
//! | `torn_erasures.rs` | tells an erasure that a power cut has torn from damage |
//! | `salvage.rs` | finds the intact records of files that an opening has given up |

mod holes;
pub(crate) mod opening;
pub(crate) mod salvage;
mod suspect_states;
mod torn_erasures;
