//! Handles responses whose changes are not known to be committed. *Control path.*
//!
//! A former leader keeps the responses that it was holding, and learns the fate of its entries from
//! its successor. A leader whose majority commits nothing gives up on its responses after a few
//! seconds.
//!
//! Invariants
//! - A held response is sent unchanged only if a later Raft entry of the same leader was committed,
//!   with the index and term under which it was proposed. That proves that no other leader's entry
//!   came between the response's request and that entry.
//! - Every held response is sent, or replaced by an error, within [`OUTCOME_TIMEOUT`].

use super::StreamReplica;
use super::retirement::ERROR_DELAY;
use crate::consumer::ReplySubject;
use crate::host::responder::Responder;
use crate::host::view::StreamView;
use crate::stream::PendingResponses;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::replica::MAX_COMMIT_WAIT;
use trunkline_consensus::{Group, Identity};
use trunkline_log::Position;

/// The responses held by the former leaders among an account's streams on this shard, by stream
/// number.
#[derive(Debug, Default)]
pub(super) struct UncommittedResponses {
    by_stream: BTreeMap<u64, Vec<HeldResponses>>,
    check_at: Option<MonoTime>,
}

#[derive(Debug)]
struct HeldResponses {
    responses: PendingResponses,
    /// The member that proposed the entries.
    proposer: Option<Identity>,
    /// The term in which it proposed them.
    term: u64,
    since: MonoTime,
}

/// How long a leader has held responses without a commit or any other progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct CommitStall {
    /// The commit position of the log.
    position: Position,
    /// The commit index of the group, which also advances for the parts of an entry.
    index: u64,
    /// The duration in ticks, so that a pause of this server counts as only one tick.
    ticks: u32,
    /// How many of the most recent ticks passed without a commit by any other leader on this
    /// server.
    idle_ticks: u32,
    server_committed_at: MonoTime,
    since: MonoTime,
    tick_at: MonoTime,
}

/// How long a former leader waits to learn the outcome from its successor.
const OUTCOME_TIMEOUT: Duration = Duration::from_secs(2);
const RESPONSES_PER_SLICE: usize = 256;

const STALL_TICK: Duration = Duration::from_secs(1);
/// Number of ticks after which held API responses are replaced by errors. Clients wait five seconds
/// for them.
const REQUEST_TIMEOUT_TICKS: u32 = 4;
/// Minimum wait before held publish acknowledgements are replaced by errors. A late acknowledgement
/// serves a publisher better than an early error, so a tick only counts if the whole server commits
/// nothing during it. After [`MAX_COMMIT_WAIT`], they fail regardless. Both limits are at least
/// twice `peer_timeout`, so that a tolerated pause fails no publish.
const MIN_PUBLISH_TIMEOUT: Duration = Duration::from_secs(8);

impl HeldResponses {
    fn deadline(&self) -> MonoTime {
        self.since
            .after(match self.responses.first_unresolved_entry() {
                Some(_) => OUTCOME_TIMEOUT,
                None => ERROR_DELAY,
            })
    }
}

impl UncommittedResponses {
    pub(super) fn contains(&self, stream_number: u64) -> bool {
        self.by_stream.contains_key(&stream_number)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_stream.is_empty()
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.check_at.unwrap_or(MonoTime::NEVER)
    }

    /// Compares the entries of a stream's former leader with those that its group has committed.
    #[inline]
    pub(super) fn resolve_entries(&mut self, stream_number: u64, group: &Group) {
        for held in self.by_stream.get_mut(&stream_number).into_iter().flatten() {
            if held.proposer != Some(group.identity()) {
                continue;
            }

            let term = held.term;
            while let Some(index) = held.responses.first_unresolved_entry() {
                // A term's entries end where a later term starts.
                let probe_index = index.min(group.committed()).max(group.cache_extent().0);
                match group.term_and_members_at(probe_index).map(|(term, _)| term) {
                    // A later term has replaced the entry, so it was not committed.
                    Some(found_term) if found_term > term => held.responses.resolve_entry(false),
                    Some(found_term) if probe_index >= index => {
                        held.responses.resolve_entry(found_term == term)
                    }
                    _ => break,
                }
                self.check_at = Some(MonoTime::ZERO);
            }
        }
    }

    /// Sends a bounded number of the responses whose outcome is known, or whose wait has expired.
    pub(super) fn run(&mut self, responder: &mut Responder) {
        let now = responder.time.now;
        if self.next_deadline() > now {
            return;
        }

        let mut next_check = MonoTime::NEVER;
        self.by_stream.retain(|_, held_sets| {
            held_sets.retain_mut(|held| {
                if next_check > now {
                    let deadline = held.deadline();
                    let has_more =
                        held.responses
                            .release(deadline <= now, RESPONSES_PER_SLICE, |response| {
                                responder.meter.count(cost::OPERATION);
                                responder.respond_with(response);
                            });
                    if !held.responses.is_empty() {
                        next_check = next_check.min(if has_more { now } else { deadline });
                    }
                }
                !held.responses.is_empty()
            });
            !held_sets.is_empty()
        });
        self.check_at = Some(next_check);
    }
}

impl StreamReplica {
    /// Takes over the held responses of a stream that is about to lose leadership, if it is leader.
    /// Returns the reply subjects of pull requests whose last message or status has not been sent.
    pub(super) fn hold_responses(&self, view: &mut StreamView<'_>) -> Vec<ReplySubject> {
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|stream| stream.log().is_leading()) else {
            return Vec::new();
        };

        let (responses, pulls) = stream.take_pending_responses();
        if !responses.is_empty() {
            let held = HeldResponses {
                responses,
                proposer: self.group().map(Group::identity),
                term: self.leader_state.term,
                since: view.context.responder.time.now,
            };
            let uncommitted = &mut view.context.cluster_mut().uncommitted_responses;
            let entry = uncommitted.by_stream.entry(self.assignment.number);
            entry.or_default().push(held);
            uncommitted.check_at = Some(MonoTime::ZERO);
        }
        pulls
    }

    /// Gives up on the responses of a leader that commits nothing. Returns when to check again.
    #[inline]
    pub(super) fn watch_stall(&mut self, view: &mut StreamView<'_>) -> MonoTime {
        let stream = view.slot.recovered_stream();
        let Some(stream) =
            stream.filter(|stream| stream.has_uncommitted_responses() && stream.log().is_leading())
        else {
            self.leader_state.stall = None;
            return MonoTime::NEVER;
        };

        // Any progress starts the count over.
        let now = view.context.responder.time.now;
        let group = self.member.as_ref().map(|member| &member.group);
        let position = stream.log().durable();
        let index = group.map_or(0, Group::committed);
        self.leader_state.stall.take_if(|stall| {
            let known_peers = view.context.known_peers();
            (stall.position, stall.index) != (position, index)
                || stall.tick_at <= now
                    && group.is_some_and(|group| {
                        group.has_progressed_since(stall.since, known_peers, now)
                    })
        });

        let server_committed_at = || group.map_or(MonoTime::ZERO, Group::server_committed_at);
        let stall = self.leader_state.stall.get_or_insert_with(|| CommitStall {
            position,
            index,
            ticks: 0,
            idle_ticks: 0,
            server_committed_at: server_committed_at(),
            since: now,
            tick_at: now.after(STALL_TICK),
        });

        if stall.tick_at <= now {
            stall.ticks = stall.ticks.saturating_add(1);
            stall.tick_at = now.after(STALL_TICK);
            let previous = std::mem::replace(&mut stall.server_committed_at, server_committed_at());
            stall.idle_ticks = if previous == stall.server_committed_at {
                stall.idle_ticks.saturating_add(1)
            } else {
                0
            };

            let peer_timeout = view.context.known_peers().stall_timeout();
            let publish_timeout = peer_timeout.saturating_mul(2).max(MIN_PUBLISH_TIMEOUT);
            let include_publishes = STALL_TICK * stall.idle_ticks >= publish_timeout
                || STALL_TICK * stall.ticks >= publish_timeout.max(MAX_COMMIT_WAIT);
            if stall.ticks >= REQUEST_TIMEOUT_TICKS {
                let responder = &mut view.context.responder;
                stream.fail_stalled_responses(include_publishes, |response| {
                    responder.respond_with(response)
                });
            }
        }
        stall.tick_at
    }
}
