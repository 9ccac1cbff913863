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
use super::retirement::SUCCESSOR_FIRST;
use crate::consumer::ReplySubject;
use crate::host::responder::Responder;
use crate::host::view::StreamView;
use crate::stream::Unanswered;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_consensus::replica::TURN_WAIT_MAX;
use trunkline_consensus::{Group, Identity};
use trunkline_log::Position;

/// The responses held by the former leaders among an account's streams on this shard, by stream
/// number.
#[derive(Debug, Default)]
pub(super) struct UncommittedAnswers {
    of_streams: BTreeMap<u64, Vec<HeldAnswers>>,
    look_at: Option<Now>,
}

#[derive(Debug)]
struct HeldAnswers {
    answers: Unanswered,
    /// The member that proposed the entries, and its term at that time.
    proposer: Option<(Identity, u64)>,
    since: Now,
}

/// How long a leader has held responses without a commit or any other progress.
#[derive(Clone, Copy, Debug)]
pub(super) struct Stall {
    /// The commit position of the log, and the commit index of the group, which also advances for
    /// the parts of an entry.
    committed: (Position, u64),
    /// The duration in ticks, so that a pause of this server counts as only one tick.
    ticks: u32,
    /// How many of the most recent ticks passed without a commit by any other leader on this
    /// server.
    still_ticks: u32,
    server_committed_at: Now,
    since: Now,
    tick_at: Now,
}

/// How long a former leader waits to learn the outcome from its successor.
const FATE_WAIT: Duration = Duration::from_secs(2);
const ANSWERS_A_SLICE: usize = 256;

const STALL_TICK: Duration = Duration::from_secs(1);
/// Number of ticks after which held API responses are replaced by errors. Clients wait five seconds
/// for them.
const TICKS_OF_REQUESTS: u32 = 4;
/// Minimum wait before held publish acknowledgements are replaced by errors. A late acknowledgement
/// serves a publisher better than an early error, so a tick only counts if the whole server commits
/// nothing during it. After [`MAX_COMMIT_WAIT`], they fail regardless. Both limits are at least
/// twice `peer_timeout`, so that a tolerated pause fails no publish.
const PUBLISH_WAIT_MIN: Duration = Duration::from_secs(8);

impl HeldAnswers {
    fn gives_up_at(&self) -> Now {
        self.since.after(match self.answers.open_entry() {
            Some(_) => FATE_WAIT,
            None => SUCCESSOR_FIRST,
        })
    }
}

impl UncommittedAnswers {
    pub(super) fn contains(&self, stream: u64) -> bool {
        self.of_streams.contains_key(&stream)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.of_streams.is_empty()
    }

    pub(super) fn next_time(&self) -> Now {
        self.look_at.unwrap_or(Now::NEVER)
    }

    /// Compares the entries of a stream's former leader with those that its group has committed.
    #[inline]
    pub(super) fn learn(&mut self, stream: u64, group: &Group) {
        for held in self.of_streams.get_mut(&stream).into_iter().flatten() {
            let Some((_, term)) = held.proposer.filter(|(it, _)| *it == group.identity()) else {
                continue;
            };
            while let Some(index) = held.answers.open_entry() {
                // A term's entries end where a later term starts.
                let known = index.min(group.committed()).max(group.cache().0);
                match group.at(known).map(|(term, _)| term) {
                    // A later term has replaced the entry, so it was not committed.
                    Some(found) if found > term => held.answers.settle_entry(false),
                    Some(found) if known >= index => held.answers.settle_entry(found == term),
                    _ => break,
                }
                self.look_at = Some(Now::ZERO);
            }
        }
    }

    /// Sends a bounded number of the responses whose outcome is known, or whose wait has expired.
    pub(super) fn run(&mut self, responder: &mut Responder) {
        let now = responder.time.now;
        if self.next_time() > now {
            return;
        }
        let mut next = Now::NEVER;
        self.of_streams.retain(|_, all| {
            all.retain_mut(|held| {
                if next > now {
                    let at = held.gives_up_at();
                    let has_more = held.answers.release(at <= now, ANSWERS_A_SLICE, |it| {
                        responder.meter.count(price::OPERATION);
                        responder.answer(it.to, it.headers, it.payload);
                    });
                    if !held.answers.is_empty() {
                        next = next.min(if has_more { now } else { at });
                    }
                }
                !held.answers.is_empty()
            });
            !all.is_empty()
        });
        self.look_at = Some(next);
    }
}

impl StreamReplica {
    /// Takes over the held responses of a stream that is about to lose leadership, if it is leader.
    /// Returns the reply subjects of pull requests whose last message or status has not been sent.
    pub(super) fn keep_answers(&self, view: &mut StreamView<'_>) -> Vec<ReplySubject> {
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|it| it.log().is_leading()) else {
            return Vec::new();
        };
        let (answers, pulls) = stream.take_unanswered();
        if !answers.is_empty() {
            let member = self.member.as_ref();
            let held = HeldAnswers {
                answers,
                proposer: member.map(|it| (it.group.identity(), self.lead.term)),
                since: view.context.responder.time.now,
            };
            let uncommitted = &mut view.context.cluster_mut().uncommitted;
            let own = uncommitted.of_streams.entry(self.assignment.number);
            own.or_default().push(held);
            uncommitted.look_at = Some(Now::ZERO);
        }
        pulls
    }

    /// Gives up on the responses of a leader that commits nothing. Returns when to check again.
    #[inline]
    pub(super) fn watch_stall(&mut self, view: &mut StreamView<'_>) -> Now {
        let stream = view.slot.recovered_stream();
        let Some(stream) = stream.filter(|it| it.holds_answers() && it.log().is_leading()) else {
            self.lead.stall = None;
            return Now::NEVER;
        };
        let committed = stream.log().durable();
        let now = view.context.responder.time.now;
        let group = self.member.as_ref().map(|it| &it.group);
        let server_committed_at = || group.map_or(Now::ZERO, Group::server_committed_at);
        let committed = (committed, group.map_or(0, Group::committed));
        let has_moved = |stall: &Stall| {
            let known_peers = view.context.known_peers();
            stall.tick_at <= now
                && group.is_some_and(|it| it.has_moved_since(stall.since, known_peers, now))
        };
        (self.lead.stall).take_if(|it| it.committed != committed || has_moved(it));
        let stall = self.lead.stall.get_or_insert_with(|| Stall {
            committed,
            ticks: 0,
            still_ticks: 0,
            server_committed_at: server_committed_at(),
            since: now,
            tick_at: now.after(STALL_TICK),
        });
        if stall.tick_at <= now {
            stall.ticks = stall.ticks.saturating_add(1);
            stall.tick_at = now.after(STALL_TICK);
            let before = std::mem::replace(&mut stall.server_committed_at, server_committed_at());
            stall.still_ticks = if before == stall.server_committed_at {
                stall.still_ticks.saturating_add(1)
            } else {
                0
            };
            let patience = view.context.known_peers().patience();
            let wait = patience.saturating_mul(2).max(PUBLISH_WAIT_MIN);
            let is_total = STALL_TICK * stall.still_ticks >= wait
                || STALL_TICK * stall.ticks >= wait.max(TURN_WAIT_MAX);
            if stall.ticks >= TICKS_OF_REQUESTS {
                let responder = &mut view.context.responder;
                stream.give_up_answers(is_total, |it| {
                    responder.answer(it.to, it.headers, it.payload);
                });
            }
        }
        stall.tick_at
    }
}
