//! Deleted streams. The client is told when no restart can bring the stream back. The memory of a
//! large one is freed in slices. *Control path.*

use super::{Purging, StreamId};
use crate::answers::Answers;
use crate::consumer::Moment;
use crate::store::{FileOp, FileResult, Log, Position, StreamDirectory, Ticket};
use crate::stream::Consumers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_configuration::base::clock::Now;

#[derive(Debug, Default)]
pub(super) struct Endings {
    logs: BTreeMap<StreamId, Ending>,
    /// Those that may have orders.
    changed: BTreeSet<StreamId>,
    /// Those whose files could not be removed, and when they are tried again.
    failed: BTreeSet<(Now, StreamId)>,
    logs_to_free: Vec<Log>,
    consumers_to_free: Vec<Consumers>,
}

#[derive(Debug)]
struct Ending {
    log: Log,
    last: Last,
}

/// What a deleted stream still has to say.
#[derive(Debug, Default)]
pub(super) struct Last {
    /// To those who have published before the deletion, above all.
    pub(super) answers: [Answers; 2],
    /// The answer for the client that has deleted it.
    pub(super) to: Box<[u8]>,
    pub(super) answer: Vec<u8>,
}

/// How long a file system gets to recover.
const RETRY_AFTER: Duration = Duration::from_secs(1);

impl Endings {
    /// Frees the memory of consumers.
    pub(super) fn free_consumers(&mut self, consumers: Consumers) {
        self.consumers_to_free.push(consumers);
    }

    /// Frees the memory of a log.
    pub(super) fn free_log(&mut self, log: Log) {
        self.logs_to_free.push(log);
    }

    /// Frees some memory.
    pub(super) fn free_some(&mut self) {
        self.logs_to_free.pop_if(Log::free_some);
        self.consumers_to_free.pop_if(Consumers::free_some);
    }

    /// Removes the files of a stream.
    pub(super) fn add(&mut self, id: StreamId, mut log: Log, last: Last) {
        log.delete();
        self.logs.insert(id, Ending { log, last });
        self.changed.insert(id);
    }

    /// Removes the files of a stream that has not opened them.
    pub(super) fn add_unopened(&mut self, directory: Arc<StreamDirectory>, last: Last) {
        let id = StreamId(directory.number);
        // This log writes nothing, so it needs no secret.
        self.add(id, Log::in_files(directory, 1, 0), last);
    }

    /// Takes out orders for one stream. `None`: there are no more.
    pub(super) fn take_orders(&mut self, orders: &mut Vec<FileOp>) -> Option<StreamId> {
        let id = self.changed.pop_first()?;
        if let Some(ending) = self.logs.get_mut(&id) {
            ending.log.take_orders(orders);
        }
        Some(id)
    }

    /// An order is done. If it was the last one, returns what the stream has to say, and the end of
    /// its log.
    pub(super) fn completed(
        &mut self,
        id: StreamId,
        ticket: Ticket,
        result: FileResult,
        time: Moment,
    ) -> Option<(Last, Position)> {
        let log = &mut self.logs.get_mut(&id)?.log;
        log.completed(ticket, result);
        if log.durable() == log.end() {
            let Ending { log, last } = self.logs.remove(&id)?;
            let end = log.end();
            self.free_log(log);
            return Some((last, end));
        }
        match log.fault() {
            Some(_) => self.failed.insert((time.now.after(RETRY_AFTER), id)),
            None => self.changed.insert(id),
        };
        None
    }

    /// Tries again what has failed.
    pub(super) fn retry(&mut self, now: Now) {
        while let Some((due, id)) = self.failed.first().copied()
            && due <= now
        {
            self.failed.pop_first();
            if let Some(ending) = self.logs.get_mut(&id) {
                ending.log.retry();
                self.changed.insert(id);
            }
        }
    }

    /// How far the deletions so far are.
    pub(super) fn progress(&self) -> Purging {
        if !self.logs_to_free.is_empty() || !self.consumers_to_free.is_empty() {
            return Purging::More;
        }
        match (self.logs.len(), self.failed.len()) {
            (0, _) => Purging::Done,
            (left, failed) if left > failed => Purging::Waiting,
            _ => Purging::Failed,
        }
    }

    pub(super) fn next_time(&self) -> Now {
        if !self.logs_to_free.is_empty() || !self.consumers_to_free.is_empty() {
            return Now::ZERO;
        }
        self.failed.first().map_or(Now::NEVER, |(due, _)| *due)
    }
}
