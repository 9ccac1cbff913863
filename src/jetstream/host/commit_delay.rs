//! Delays commits so that synchronous publishers, which wait for each acknowledgement, share one
//! fsync. *Hot path.*
//!
//! Without the delay, such clients split into two alternating sets. The next write starts as soon
//! as the last one ends, so the clients that were just acknowledged always miss it, and each waits
//! for two fsyncs. Here, an account's streams on one shard commit in *rounds*, and the next round
//! waits briefly for the acknowledged clients to publish again.
//!
//! ```text
//!           all clients are back, or the deadline passes
//! Gathering ─────────────────────────────────────────► Flushing
//!     ▲────────────── all its streams are durable ───────┘
//! ```
//!
//! Clients that publish at random times gain nothing from the delay. They can be recognised because
//! they publish during the fsync, while waiting clients are silent. Each wasted wait disables the
//! delay for longer.
//!
//! A round that has only messages of pipelined publishers waits longer (see `pipelines`).
//!
//! Invariant: no message is delayed here for more than twice [`MAX_DELAY`].
//!
//! Gain: without the delay, eight clients reach only two thirds of the rate that they reach with it
//! if an fsync takes 2 ms, and about three quarters if it takes 0.1 ms.

use super::pipelines::Pipelines;
use crate::ids::StreamId;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::Position;

const MAX_DELAY: Duration = Duration::from_millis(20);
/// A round with more messages than this is not delayed. So many messages come from clients with
/// several publishes in flight, or from clients that keep the server busy during an fsync.
const MAX_ROUND_MESSAGES: usize = 256;
/// A round with more streams than this is not delayed, because so many streams also keep the server
/// busy during an fsync.
const MAX_ROUND_STREAMS: usize = 32;
/// Minimum number of acks that makes a round a *group*. A group waits longer, and the wait succeeds
/// if most of its clients publish again. With fewer acks, that happens by chance too often.
const MIN_GROUP_SIZE: usize = 4;
/// Additional wait for a group, capped at two fsync times. Each write also costs several wake-ups
/// on the cores that the clients' messages need, which matters when the fsync is short.
const GROUP_EXTRA_WAIT: Duration = Duration::from_micros(160);
/// With slower fsyncs, pipelined publishers fill each round while the previous one is written.
const PIPELINED_SYNC_TIME_MAX: Duration = Duration::from_millis(1);
/// The delay is disabled for at most 2 to the power of this many fsync times.
const PENALTY_MAX: u32 = 9;

#[derive(Debug, Default)]
pub(super) struct CommitDelay {
    /// The streams that are waiting for the next round, and their number of messages.
    held_streams: Vec<StreamId>,
    held_messages: usize,
    /// Number of held messages that arrived while an fsync was in flight.
    late_messages: usize,
    /// Whether any held message was actually delayed.
    has_delayed: bool,
    /// The streams in the round being synced, each with its end position.
    syncing: Vec<(StreamId, Position)>,
    round_started_at: MonoTime,
    /// Number of acks that the last round sent.
    acks_sent: usize,
    /// Number of those acks that no new message has followed yet.
    missing_clients: usize,
    /// The time by which the next round must start.
    deadline: MonoTime,
    /// Moving average of a round's duration.
    sync_time: Duration,
    /// The next wasted wait disables the delay for about 2 to the power of `penalty` fsync times.
    penalty: u32,
    disabled_until: MonoTime,
    /// The next round is the first after the delay was disabled, so the clients still alternate in
    /// two sets.
    is_probing: bool,
    pipelines: Pipelines,
}

impl CommitDelay {
    /// Records that a stream has accepted `count` messages whose acknowledgements wait for an
    /// fsync.
    #[inline]
    pub(super) fn record_messages(
        &mut self,
        stream: StreamId,
        reply: &[u8],
        count: usize,
        now: MonoTime,
    ) {
        let is_pipelined = self.pipelines.record(reply, count, now);
        if !is_pipelined && now < self.disabled_until || self.is_oversized() {
            return;
        }

        if !self.is_holding(stream) {
            self.held_streams.push(stream);
        }
        self.held_messages += count;
        if self.syncing.is_empty() {
            self.missing_clients = self.missing_clients.saturating_sub(count);
        } else {
            self.late_messages += count;
        }
    }

    #[inline]
    fn is_oversized(&self) -> bool {
        self.held_messages > MAX_ROUND_MESSAGES || self.held_streams.len() > MAX_ROUND_STREAMS
    }

    /// Whether the next round is waiting for more messages of pipelined publishers.
    #[inline]
    pub(super) fn awaits_pipelines(&self) -> bool {
        self.pipelines.held_until().is_some()
    }

    /// Stops waiting for pipelined publishers, because another client waits for their messages.
    pub(super) fn stop_awaiting_pipelines(&mut self, now: MonoTime) {
        self.pipelines.rest(now);
        self.deadline = now;
    }

    /// Starts the next round now, because a request waits for it. Later rounds wait as before.
    pub(super) fn interrupt_pipelines(&mut self, now: MonoTime) {
        self.pipelines.interrupt(now);
        self.deadline = now;
    }

    /// Whether a stream's changes are held for the next round.
    #[inline]
    pub(super) fn is_holding(&self, stream: StreamId) -> bool {
        self.held_streams.contains(&stream)
    }

    #[inline]
    pub(super) fn next_deadline(&self) -> MonoTime {
        if self.held_streams.is_empty() {
            MonoTime::NEVER
        } else {
            self.pipelines.held_until().unwrap_or(self.deadline)
        }
    }

    /// Starts the next round, if it is due. `release` lets a stream commit, and returns its end
    /// position.
    #[inline]
    pub(super) fn start_round(
        &mut self,
        now: MonoTime,
        mut release: impl FnMut(StreamId) -> Option<Position>,
    ) {
        if self.held_streams.is_empty() {
            return;
        }

        let is_oversized = self.is_oversized();
        let is_complete = self.syncing.is_empty() && self.missing_clients == 0;
        match self.pipelines.held_until() {
            Some(_) if self.sync_time > PIPELINED_SYNC_TIME_MAX => self.pipelines.rest(now),
            Some(held_until) if !is_oversized && now < held_until => return,
            Some(_) => self.pipelines.release(now),
            None if !is_complete && !is_oversized && now < self.deadline => {
                self.has_delayed = true;
                return;
            }
            None => {}
        }

        let was_wasted = is_oversized || self.has_delayed && !self.was_wait_useful();
        self.is_probing = was_wasted;
        if was_wasted {
            self.disabled_until = now.after(self.sync_time * ((1 << self.penalty) - 1));
            self.penalty = PENALTY_MAX.min(self.penalty + 2);
        } else if self.has_delayed {
            self.penalty = self.penalty.saturating_sub(1);
        }
        let ends = self
            .held_streams
            .drain(..)
            .filter_map(|stream| Some((stream, release(stream)?)));
        // If the previous round is still syncing, keep tracking it instead of the new one, so that
        // its fsync time can be measured.
        if !self.syncing.is_empty() && now.since(self.round_started_at) < 4 * MAX_DELAY {
            ends.for_each(drop);
        } else {
            self.syncing.clear();
            self.syncing.extend(ends);
            self.round_started_at = now;
            self.acks_sent = self.held_messages;
            self.missing_clients = self.held_messages;
            self.deadline = now.after(MAX_DELAY.min(3 * self.sync_time));
        }
        self.held_messages = 0;
        self.late_messages = 0;
        self.has_delayed = false;
    }

    /// Whether this round's messages look like the acknowledged clients coming back.
    fn was_wait_useful(&self) -> bool {
        if !self.syncing.is_empty() {
            return false;
        }
        if self.missing_clients == 0 && self.acks_sent < MIN_GROUP_SIZE {
            return true;
        }
        let returned = self.held_messages - self.late_messages;
        let max_late = if self.is_probing {
            returned
        } else {
            returned / MIN_GROUP_SIZE
        };
        2 * self.missing_clients < self.acks_sent && self.late_messages <= max_late
    }

    /// Ends the round if all of its streams are durable.
    #[inline]
    pub(super) fn finish_round(
        &mut self,
        now: MonoTime,
        is_durable: impl Fn(StreamId, Position) -> bool,
    ) {
        if self.syncing.is_empty() {
            return;
        }
        while self
            .syncing
            .pop_if(|(stream, end)| is_durable(*stream, *end))
            .is_some()
        {}
        if self.syncing.is_empty() {
            let elapsed = now.since(self.round_started_at).min(MAX_DELAY);
            self.sync_time = (7 * self.sync_time + elapsed) / 8;
            // If the wait took a whole fsync time, two alternating sets of clients would be just as
            // fast.
            let mut wait = self.sync_time * 3 / 4;
            if self.acks_sent >= MIN_GROUP_SIZE {
                wait += GROUP_EXTRA_WAIT.min(2 * self.sync_time);
            }
            self.deadline = now.after(wait);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_base::rng::Rng;
    use trunkline_log::Log;

    /// The fsync time on a slow and on a fast disk, in steps of 10 µs.
    const SLOW: u64 = 200;
    const FAST: u64 = 12;
    const FLUSHES: u64 = 4000;

    /// The mean wait for an acknowledgement, in fsync times. A client publishes at each of `times`,
    /// and again after each acknowledgement if there is a `round_trip`. Acknowledgements are sent
    /// 20 µs apart.
    fn mean_wait(mut times: Vec<u64>, round_trip: Option<u64>, flush: u64, has_delay: bool) -> f64 {
        let mut delay = CommitDelay::default();
        let mut log = Log::in_memory(1, 1);
        let stream = StreamId(1);
        let mut open = Vec::new();
        let mut out = Vec::new();
        let mut waits = Vec::new();
        let mut durable = log.end();
        let mut submitted = log.end();
        let mut done_at = 0;
        times.reverse();
        for step in 0..FLUSHES * flush {
            let now = MonoTime::from_duration(Duration::from_micros(10 * step));
            while times.pop_if(|at| *at <= step).is_some() {
                log.skip_one();
                open.push(step);
                delay.record_messages(stream, b"inbox", 1, now);
            }
            if step == done_at {
                durable = submitted;
                for (since, place) in out.drain(..).zip(0..) {
                    waits.push(step - since);
                    times.extend(round_trip.map(|it| step + it + 2 * place));
                }
                if round_trip.is_some() {
                    times.sort_unstable_by(|a, b| b.cmp(a));
                }
            }
            delay.start_round(now, |_| Some(log.end()));
            delay.finish_round(now, |_, end| end <= durable);
            if out.is_empty() && !(has_delay && delay.is_holding(stream)) {
                out = std::mem::take(&mut open);
                submitted = log.end();
                done_at = step + flush;
            }
        }
        waits.iter().sum::<u64>() as f64 / waits.len() as f64 / flush as f64
    }

    #[test]
    fn eight_waiting_clients_share_one_fsync() {
        let wait = |has_delay| mean_wait((0..8).collect(), Some(5), SLOW, has_delay);
        assert!(wait(false) > 1.9 && wait(true) < 1.1, "{}", wait(true));
    }

    /// The last client comes back after more than one fsync time.
    #[test]
    fn a_group_is_gathered_on_a_fast_disk() {
        let mut delay = CommitDelay {
            sync_time: Duration::from_micros(10 * FAST),
            ..CommitDelay::default()
        };
        let end = Log::in_memory(1, 1).end();
        let mut now = MonoTime::ZERO;
        for round in 0..100 {
            for client in 0..8 {
                now = now.after(Duration::from_micros(25));
                delay.record_messages(StreamId(1), b"inbox", 1, now);
                if round > 0 || client == 7 {
                    delay.start_round(now, |_| Some(end));
                }
                assert_eq!(
                    delay.is_holding(StreamId(1)),
                    client < 7,
                    "in round {round}"
                );
            }
            now = now.after(Duration::from_micros(10 * FAST));
            delay.finish_round(now, |_, _| true);
        }
    }

    #[test]
    fn a_single_client_never_waits() {
        for flush in [SLOW, FAST] {
            for round_trip in [5, flush / 2, 3 * flush] {
                assert_eq!(mean_wait(vec![0], Some(round_trip), flush, true), 1.0);
            }
        }
    }

    #[test]
    fn clients_that_come_at_random_times_hardly_wait_longer() {
        let mut rng = Rng::from_seed(1);
        for flush in [SLOW, FAST] {
            for tenths_per_flush in [2, 10, 20, 40, 100, 400] {
                let chance = |_: &u64| u64::from(rng.below(2400)) * flush < 240 * tenths_per_flush;
                let times: Vec<u64> = (0..FLUSHES * flush).filter(chance).collect();
                let wait = |has_delay| mean_wait(times.clone(), None, flush, has_delay);
                let ratio = wait(true) / wait(false);
                assert!(ratio < 1.03, "{ratio} with {tenths_per_flush} and {flush}");
            }
        }
    }
}
