//! Consensus among the replicas of a log, built on TiKV's `raft` crate (raft-rs). No other crate
//! depends on raft-rs. Entries are opaque to a group. A *frame* is a message between two members of
//! a group.
//!
//! | file | what it does |
//! |---|---|
//! | `replica` | connects a log to a group, and keeps it in sync with the other replicas |
//! | `raft_node` | one member of a group: incoming and outgoing frames, proposals, writes |
//! | `pending_writes` | frames that are held back until the Raft log is durable |
//! | `contacts` | members that have sent frames, and join requests |
//! | `timers` | when a member ticks, campaigns and quiesces |
//! | `timeouts` | how long members tolerate silence, and a leader's slow disk |
//! | `stall_detection` | whether replication still makes progress on slow links |
//! | `election_priority` | prevents members from disrupting each other's elections |
//! | `debug_log` | the reasons for elections, for the server's debug log |
//! | `forks` | detects a member whose committed entries differ from its leader's |
//! | `commit_notice` | when a leader sends its commit index to its followers |
//! | `written_index` | the entries that a majority has written, but not necessarily synced |
//! | `suspects` | elections among members that may have lost the tail of their logs |
//! | `witnesses` | how returning voters can prove that nothing was lost |
//! | `restart_vote` | when a group that has lost its majority may be replaced |
//! | `read_index` | the index that a member must have applied before it serves a read |
//! | `membership_change` | how a leader moves the group to a new membership |
//! | `memory_budget` | the memory limit for all groups of a server, and follower backpressure |
//! | `members` | a group's membership; `peers` tracks the servers |
//! | `proposal_parts` | splits a proposal into entries, and reassembles it |
//! | `liveness` | liveness data on other servers, shared by all shards |
//! | `entry_cache` | the in-memory entries, which are the storage of raft-rs |
//! | `raft_log` | a member's part of the write-ahead log |
//! | `legacy_logs` | the Raft log format of older stores |
//! | `frames` | the frames that members exchange |
//! | `link` | multiplexes the frames of many groups over one connection |
//!
//! Invariants
//! - A member that may have lost a vote or a synced entry never uses its id again.
//! - raft-rs only receives validated frames, and its protobuf parser never sees bytes from another
//!   server.
//!
//! This crate is internal to the Trunkline broker. Any release may change its API.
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
pub use peers::{Peer, PeerInfo, Peers};
pub use proposal_parts::Proposal;
pub use raft_log::{RaftLog, SavedMember};
pub use raft_node::{Group, Identity, Next, Progress};
pub use read_index::ReadIndex;
pub use restart_vote::is_vote_won;
pub use suspects::ABSENT_WAIT;
pub use trunkline_wal::Suspicion;
pub use witnesses::{Testimony, Witnesses};

/// The size of a majority of `count` members.
pub fn majority(count: usize) -> usize {
    count / 2 + 1
}

/// Whether no two of `items` have the same key. For checks of invariants.
fn is_unique_by<T, K: PartialEq>(items: &[T], key: impl Fn(&T) -> K) -> bool {
    let mut items_by_position = items.iter().enumerate();
    items_by_position.all(|(end, item)| items[..end].iter().all(|other| key(other) != key(item)))
}

#[cfg(test)]
mod tests;
