//! Reads the messages of replicated streams in the background, so that corruption is found and
//! repaired while the other replicas are still intact. *Control path.*
//!
//! An account's streams on one shard are read one at a time, at about 2.5 MB per second. A *pass*
//! reads one stream from start to end. A replica persists the time at which its last pass started,
//! so a server that restarts often still reaches all streams.

use crate::host::context::HostContext;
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
const PASS_INTERVAL: Duration = Duration::from_secs(6 * 3600);
/// The pause between two rounds. Each round scrubs the streams that are due.
const ROUND_INTERVAL: Duration = Duration::from_secs(600);
const STEP_INTERVAL: Duration = Duration::from_millis(100);
const READ_RETRY_DELAY: Duration = Duration::from_millis(20);
const STEP_BYTES: usize = 256 << 10;
/// Maximum number of streams that one step examines to find one that is due.
const STREAMS_PER_STEP: usize = 256;

/// When the last complete pass over a log started, or else when its stream was created. Returns
/// `None` for a log that is not scrubbed.
pub(super) fn scrubbed_at(log: &Log, created: Time) -> Option<Time> {
    let at = Time::since_epoch(log.scrubbed_at().saturating_mul(1_000_000_000));
    is_scrubbed(log).then(|| at.max(created))
}

fn is_scrubbed(log: &Log) -> bool {
    log.is_replicated() && log.storage() == Storage::File && log.state().messages > 0
}

impl Scrub {
    pub(super) fn start(&mut self, now: MonoTime) {
        self.step_at.get_or_insert_with(|| now.after(INITIAL_DELAY));
    }

    pub(super) fn next_deadline(&self) -> MonoTime {
        self.step_at.unwrap_or(MonoTime::NEVER)
    }

    pub(in crate::host) fn run(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let time = context.responder.time;
        if self.next_deadline() > time.now {
            return;
        }
        let now_secs = Duration::from_nanos(time.wall).as_secs();
        let wait = match self
            .pass
            .take()
            .or_else(|| self.next_pass(streams, now_secs))
        {
            Some(pass) => self.step(pass, streams, context),
            None if self.last_visited.is_some() => STEP_INTERVAL,
            None => ROUND_INTERVAL,
        };
        self.step_at = Some(time.now.after(wait));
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
            // `abs_diff`, so that a timestamp far in the future, from a wrong clock, does not
            // postpone the next pass.
            let is_due =
                |log: &&Log| now_secs.abs_diff(log.scrubbed_at()) >= PASS_INTERVAL.as_secs();
            if let Some(log) = log.filter(|log| is_scrubbed(log)).filter(is_due) {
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
        let log = streams[key].recovered_stream().map(|it| it.log_mut());
        let Some(log) = log.filter(|log| log.is_replicated()) else {
            return STEP_INTERVAL;
        };
        // The copy is discarded. Reading the messages is what finds any damage.
        let result = log.copy_messages(&mut pass.next, pass.end, STEP_BYTES, &mut Vec::new());
        // Skip a damaged message. The log has recorded the damage, and the replica handles the
        // repair.
        pass.next += u64::from(result == CopyStatus::Damaged);
        match result {
            CopyStatus::Done => log.set_scrubbed_at(pass.started_at),
            CopyStatus::More | CopyStatus::Reading | CopyStatus::Damaged => self.pass = Some(pass),
        }
        streams.view(key, context).touch();
        match result {
            CopyStatus::Reading | CopyStatus::Damaged => READ_RETRY_DELAY,
            CopyStatus::Done | CopyStatus::More => STEP_INTERVAL,
        }
    }
}
