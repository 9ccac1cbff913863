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
    pass: Option<ScrubPass>,
    /// The streams up to this id have been visited in the current round.
    last_visited: Option<StreamId>,
    /// When the next round that includes the unreplicated streams is due.
    full_round_at: Option<MonoTime>,
    /// Whether the current round includes them.
    is_full_round: bool,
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
        if self.last_visited.is_none() {
            self.is_full_round = self.full_round_at.is_some_and(|at| at <= time.now);
            if self.is_full_round {
                self.full_round_at = Some(time.now.after(PASS_INTERVAL));
            }
        }

        let now_secs = Duration::from_nanos(time.wall).as_secs();
        let pass = self
            .pass
            .take()
            .or_else(|| self.next_pass(streams, now_secs));
        self.step_at = match pass {
            Some(pass) => Some(time.now.after(self.step(pass, streams, context))),
            None if self.last_visited.is_some() => Some(time.now.after(STEP_INTERVAL)),
            None => self.next_round_at(context, ROUND_INTERVAL),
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

    /// Searches the next few streams for one that is due. At the end of a round, resets
    /// `last_visited`.
    fn next_pass(&mut self, streams: &StreamTable, now_secs: u64) -> Option<ScrubPass> {
        for (id, key) in streams
            .by_id(self.last_visited.take())
            .take(STREAMS_PER_STEP)
        {
            self.last_visited = Some(id);
            let log = streams[key].as_open().map(|open| open.stream.log());
            if let Some(log) = log
                && is_scrubbed(log)
                && self.is_due(log, now_secs)
            {
                return Some(ScrubPass {
                    stream: id,
                    next: 1,
                    end: log.next_sequence(),
                    started_at: now_secs,
                });
            }
        }
        None
    }

    /// Reads the next messages. Returns the delay until the next step.
    fn step(
        &mut self,
        mut pass: ScrubPass,
        streams: &mut StreamTable,
        context: &mut HostContext,
    ) -> Duration {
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
        match result {
            CopyStatus::Done if log.is_replicated() => log.set_scrubbed_at(pass.started_at),
            CopyStatus::Done => {}
            CopyStatus::More | CopyStatus::Reading | CopyStatus::Damaged => self.pass = Some(pass),
        }

        streams.view(key, context).touch();
        match result {
            CopyStatus::Reading | CopyStatus::Damaged => READ_RETRY_DELAY,
            CopyStatus::Done | CopyStatus::More => STEP_INTERVAL,
        }
    }
}
