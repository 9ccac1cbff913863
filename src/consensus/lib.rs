//! Agreement among the replicas of one log, on TiKV's `raft` crate. No other crate uses that
//! one. A group does not look into its entries.
//!
//! | file | what it does |
//! |---|---|
//! | `replica` | joins a log and a group, and keeps the log in step with those on other servers |
//! | `raft_node` | one member of a group: frames in and out, proposals, writes |
//! | `pending_writes` | the frames that wait for the Raft log |
//! | `contacts` | the members that have sent frames, or ask to join |
//! | `timers` | when a member ticks, campaigns and quiesces |
//! | `timeouts` | how long members bear with silence, and with a leader's slow disk |
//! | `stall_detection` | whether a leader's entries still move on narrow links |
//! | `election_priority` | keeps members from spoiling each other's elections |
//! | `debug_log` | the reasons for elections, for the server's debug log |
//! | `forks` | notices a member whose committed entries are not its leader's |
//! | `commit_notice` | when a leader tells its followers of a commit |
//! | `written_index` | the entries that a majority has written, and may not have flushed |
//! | `suspects` | elections among members whose logs may lack their ends |
//! | `witnesses` | how voters that return can prove that nothing was lost |
//! | `restart_vote` | when a group that has lost its majority may be replaced |
//! | `read_index` | how far a member must have applied before it answers a read |
//! | `membership_change` | the leader's steps towards other members |
//! | `memory_budget` | the memory of all groups of a server, and when a follower takes no entries |
//! | `members` | who is in a group; `peers` knows the servers |
//! | `proposal_parts` | cuts a proposal into entries, and reads it from them |
//! | `liveness` | the signs of life of other servers, which all shards share |
//! | `entry_cache` | the entries in memory, which are the library's storage |
//! | `raft_log` | a member's part of the write-ahead log |
//! | `legacy_logs` | the Raft logs of earlier stores |
//! | `frames` | what members say to each other |
//! | `link` | carries the frames of many groups on one connection |
//!
//! Invariants
//! - A member that may have lost a vote or a flushed entry never uses its id again.
//! - The library sees no frame that was not checked, and its protobuf parser sees no bytes of
//!   another server.
//!
//! Its items are the inside of the Trunkline broker, not an interface: any release may change them.
#![forbid(unsafe_code)]

mod commit_notice;
mod contacts;
mod debug_log;
mod election_priority;
mod entry_cache;
mod forks;
mod frames;
pub mod legacy_logs;
pub mod link;
mod liveness;
mod members;
mod membership_change;
mod memory_budget;
mod peers;
mod pending_writes;
mod proposal_parts;
mod raft_log;
mod raft_node;
mod read_index;
pub mod replica;
mod restart_vote;
mod stall_detection;
mod suspects;
mod timeouts;
mod timers;
mod witnesses;
mod written_index;

pub use frames::{Body, Frame, RepairStep, SnapshotStep, VERSION};
pub use liveness::{Liveness, PeerLiveness};
pub use members::{Member, Members};
pub use membership_change::{MembershipChange, voters_needed};
pub use memory_budget::Budget;
pub use peers::{Peer, Peers, Presence};
pub use proposal_parts::Proposal;
pub use raft_log::{RaftLog, Saved};
pub use raft_node::{Group, Identity, Next, Progress};
pub use read_index::ReadIndex;
pub use restart_vote::is_vote_won;
pub use suspects::ABSENT_WAIT;
pub use trunkline_wal::Suspicion;
pub use witnesses::{Testimony, Witnesses};

// Another path to the module, for code outside this repository.
#[doc(hidden)]
pub use legacy_logs as old_logs;

/// The smallest number of `count` members that is more than half.
pub fn majority(count: usize) -> usize {
    count / 2 + 1
}

#[cfg(test)]
mod tests;
