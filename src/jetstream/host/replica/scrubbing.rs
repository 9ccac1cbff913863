//! Reads the messages of replicated streams in the background, so that damage is found while the
//! other replicas are whole. *Control path.*
//!
//! A host reads one stream at a time, at some 2.5 MB a second.

use crate::host::context::HostContext;
use crate::host::table::StreamTable;
use crate::ids::StreamId;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::{Copied, Sequence, Storage};

#[derive(Debug, Default)]
pub(super) struct Scrub {
    step_at: Option<Now>,
    /// The stream that it reads, its next message, and where this pass over it ends.
    place: Option<(StreamId, Sequence, Sequence)>,
}

const FIRST_AFTER: Duration = Duration::from_secs(60);
const PASS_EVERY: Duration = Duration::from_secs(6 * 3600);
const STEP_EVERY: Duration = Duration::from_millis(100);
const READ_WAIT: Duration = Duration::from_millis(20);
const STEP_BYTES: usize = 256 << 10;

impl Scrub {
    pub(super) fn begin(&mut self, now: Now) {
        self.step_at.get_or_insert_with(|| now.after(FIRST_AFTER));
    }

    pub(super) fn next_time(&self) -> Now {
        self.step_at.unwrap_or(Now::NEVER)
    }
}

impl Scrub {
    pub(in crate::host) fn run(&mut self, streams: &mut StreamTable, context: &mut HostContext) {
        let now = context.responder.time.now;
        if self.next_time() > now {
            return;
        }
        let place = self.place;
        let place = place
            .filter(|(_, from, end)| from < end)
            .or_else(|| next_to_scrub(streams, place.map(|it| it.0)));
        let mut wait = if place.is_some() {
            STEP_EVERY
        } else {
            PASS_EVERY
        };
        let place = place.map(|(id, mut from, end)| {
            let key = streams.key_of(id);
            let stream = key.and_then(|key| streams[key].recovered_stream());
            match stream.map(|it| {
                it.log_mut()
                    .copy_messages(&mut from, end, STEP_BYTES, &mut Vec::new())
            }) {
                Some(Copied::More) => {}
                Some(Copied::Reading) => wait = READ_WAIT,
                // The log has noted damage, and the replica sees to the repair.
                Some(Copied::All | Copied::Damaged) | None => from = end,
            }
            key.inspect(|key| streams.view(*key, context).touch());
            (id, from, end)
        });
        *self = Scrub {
            step_at: Some(now.after(wait)),
            place,
        };
    }
}

fn next_to_scrub(
    streams: &StreamTable,
    after: Option<StreamId>,
) -> Option<(StreamId, Sequence, Sequence)> {
    streams.by_id(after).find_map(|(id, key)| {
        let log = streams[key].as_open()?.stream.log();
        let is_due = log.is_replicated() && log.storage() == Storage::File && log.bytes() > 0;
        is_due.then(|| (id, 1, log.next_sequence()))
    })
}
