//! Reads the messages of file streams in the background, so that corruption is found while the
//! other replicas, or the operator's backups, are still intact. *Control path.*
//!
//! An account's streams on one shard are read one at a time, at about 2.5 MB per second. A *pass*
//! reads one stream from start to end. A replica persists the time at which its last pass started,
//! so a server that restarts often still reaches all streams.
//!
//! An unreplicated stream persists nothing, because a write would make its checkpoint stale. All
//! such streams are read in one round, an hour after startup and then every six hours. Unloaded
//! streams are skipped: they are small, and loading one reads all of it.

use crate::host::context::HostContext;
use crate::host::slot::SlotState;
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use crate::json::Time;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::{CopyStatus, Log, Sequence, Storage};

#[derive(Debug, Default)]
pub(super) struct Scrub {
    step_at: Option<MonoTime>,
    phase: Phase,
    /// When the next round that includes the unreplicated streams is due.
    full_round_at: Option<MonoTime>,
    /// Whether the current round includes them.
    is_full_round: bool,
}

/// The progress of a round, which visits the streams in the order of their ids.
#[derive(Clone, Copy, Debug, Default)]
enum Phase {
    #[default]
    BetweenRounds,
    /// Looking for a stream that is due, among those after this one.
    SearchingAfter(StreamId),
    Reading(ScrubPass),
}

/// The scrub of one stream.
#[derive(Clone, Copy, Debug)]
struct ScrubPass {
    stream: StreamId,
    next: Sequence,
    end: Sequence,
    /// In seconds since the Unix epoch.
    started_at: u64,
}

const INITIAL_DELAY: Duration = Duration::from_secs(60);
/// Unreplicated streams are read again after each start, so this keeps clear of its load.
const FIRST_FULL_ROUND_DELAY: Duration = Duration::from_secs(3600);
const PASS_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The pause between two rounds in a cluster. Each round scrubs the streams that are due.
const ROUND_INTERVAL: Duration = Duration::from_secs(600);
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const READ_RETRY_DELAY: Duration = Duration::from_millis(20);
const STEP_BYTES: usize = 256 << 10;
/// Maximum number of streams that one step examines to find one that is due.
const STREAMS_PER_STEP: usize = 256;

/// When the last complete pass over a replica started, or else when its stream was created. Returns
/// `None` for any other log, and for one that is not scrubbed.
pub(super) fn scrubbed_at(log: &Log, created: Time) -> Option<Time> {
    let at = Time::since_epoch(log.scrubbed_at().saturating_mul(1_000_000_000));
    (log.is_replicated() && is_scrubbed(log)).then(|| at.max(created))
}

fn is_scrubbed(log: &Log) -> bool {
    log.storage() == Storage::File && log.state().messages > 0
}

impl Scrub {
    pub(super) fn next_deadline(&self) -> MonoTime {
        self.step_at.unwrap_or(MonoTime::NEVER)
    }

    #[inline]
    pub(super) fn run(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        match self.step_at {
            Some(step_at) if step_at <= now => self.run_due(streams, context),
            None if !streams.is_empty() => {
                self.full_round_at = Some(now.after(FIRST_FULL_ROUND_DELAY));
                self.step_at = self.next_round_at(context, INITIAL_DELAY);
            }
            _ => {}
        }
    }

    /// When the next round starts. A server without replicas sleeps until its next full round.
    fn next_round_at(&self, context: &HostContext, pause: Duration) -> Option<MonoTime> {
        if context.rules.scrubs_between_full_rounds {
            Some(context.responder.time.now.after(pause))
        } else {
            self.full_round_at
        }
    }

    #[cold]
    fn run_due(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let time = context.responder.time;
        let now_secs = Duration::from_nanos(time.wall).as_secs();

        // Find a stream to read, unless a pass is in progress.
        match self.phase {
            Phase::BetweenRounds => {
                self.is_full_round = self.full_round_at.is_some_and(|at| at <= time.now);
                if self.is_full_round {
                    self.full_round_at = Some(time.now.after(PASS_INTERVAL));
                }
                self.phase = self.search(streams, None, now_secs);
            }
            Phase::SearchingAfter(id) => self.phase = self.search(streams, Some(id), now_secs),
            Phase::Reading(_) => {}
        }

        self.step_at = match self.phase {
            Phase::Reading(pass) => Some(time.now.after(self.step(pass, streams, context))),
            Phase::SearchingAfter(_) => Some(time.now.after(STEP_INTERVAL)),
            Phase::BetweenRounds => self.next_round_at(context, ROUND_INTERVAL),
        };
    }

    fn is_due(&self, log: &Log, now_secs: u64) -> bool {
        if !log.is_replicated() {
            return self.is_full_round;
        }
        // `abs_diff`, so that a timestamp far in the future, from a wrong clock, does not postpone
        // the next pass.
        now_secs.abs_diff(log.scrubbed_at()) >= PASS_INTERVAL.as_secs()
    }

    /// Searches the next few streams after `after` for one that is due. Returns the next phase. The
    /// round ends when a search has no stream left to examine.
    fn search(&self, streams: &StreamTable, after: Option<StreamId>, now_secs: u64) -> Phase {
        let mut last_examined = None;
        for (id, key) in streams.by_id(after).take(STREAMS_PER_STEP) {
            last_examined = Some(id);
            let log = streams[key].as_open().map(|open| open.stream.log());
            if let Some(log) = log
                && is_scrubbed(log)
                && self.is_due(log, now_secs)
            {
                return Phase::Reading(ScrubPass {
                    stream: id,
                    next: 1,
                    end: log.next_sequence(),
                    started_at: now_secs,
                });
            }
        }
        last_examined.map_or(Phase::BetweenRounds, Phase::SearchingAfter)
    }

    /// Reads the next messages. Returns the delay until the next step.
    fn step(
        &mut self,
        mut pass: ScrubPass,
        streams: &mut StreamTable,
        context: &mut HostContext,
    ) -> Duration {
        // The pass ends here, unless it finds more to read.
        self.phase = Phase::SearchingAfter(pass.stream);
        let Some(key) = streams.key_of(pass.stream) else {
            return STEP_INTERVAL;
        };
        let SlotState::Open(open) = &mut streams[key].state else {
            return STEP_INTERVAL;
        };
        let log = open.stream.log_mut();

        // The copy is discarded. Reading the messages is what finds any damage.
        let result = log.copy_messages(&mut pass.next, pass.end, STEP_BYTES, &mut Vec::new());
        // Skip a damaged message. The log has recorded the damage, which the stream repairs or
        // reports. Without replicas, nothing repairs an unreadable message either.
        let is_unreadable = result == CopyStatus::Reading
            && !log.is_replicated()
            && log.files().is_unreadable(pass.next);
        pass.next += u64::from(result == CopyStatus::Damaged || is_unreadable);
        if result != CopyStatus::Done {
            self.phase = Phase::Reading(pass);
        } else if log.is_replicated() {
            log.set_scrubbed_at(pass.started_at);
        }

        streams.view(key, context).touch();
        match result {
            CopyStatus::Reading | CopyStatus::Damaged => READ_RETRY_DELAY,
            CopyStatus::Done | CopyStatus::More => STEP_INTERVAL,
        }
    }
}
