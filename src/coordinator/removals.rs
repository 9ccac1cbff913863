//! Removes directories and Raft members that belong to no running stream. *Control path.*
//!
//! Invariant: a directory or member counts as being removed until its removal is durable.

use super::outbox::Outbox;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_consensus::RaftLog;
use trunkline_jetstream::cluster::HEARTBEAT_INTERVAL;
use trunkline_jetstream::cluster::messages::RecoveredFiles;
use trunkline_jetstream::ids::{LogId, StreamId};
use trunkline_log::{FileResult, Log, StreamDirectory, Ticket};
use trunkline_wal::{Member, MemberEvent};

#[derive(Debug, Default)]
pub(super) struct Removals {
    /// Keyed by directory number.
    logs: BTreeMap<u64, RemovedLog>,
    /// Keyed by stream number.
    members: BTreeMap<u64, RaftLog>,
    /// When to retry failed removals. Removals have their own timer, because they can fail on a
    /// server that has no catalog replica.
    retry_at: Option<MonoTime>,
}

#[derive(Debug)]
struct RemovedLog {
    id: LogId,
    log: Log,
    /// The number of the stream to reconcile once the log is gone.
    stream: u64,
}

/// Maximum number of directories processed in one call of `submit_file_ops`.
const REMOVALS_PER_SLICE: usize = 128;

impl Removals {
    /// Whether a stream's directory or member is being removed.
    pub(super) fn is_removing(&self, number: u64) -> bool {
        self.logs.contains_key(&number) || self.members.contains_key(&number)
    }

    /// Removes a stream's member from the write-ahead log.
    pub(super) fn remove_raft_log(&mut self, stream: u64, mut log: RaftLog) {
        log.delete();
        self.members.insert(stream, log);
    }

    /// Removes a member that was found at startup.
    pub(super) fn remove_member(&mut self, stream: u64, member: &Member) {
        self.remove_raft_log(stream, RaftLog::recovered(stream, member).0);
    }

    /// Removes a log's directory. `stream` is reconciled once the directory is gone.
    pub(super) fn remove_log(&mut self, mut log: Log, id: LogId, stream: u64) {
        log.delete();
        self.logs
            .insert(id.directory_number(), RemovedLog { id, log, stream });
    }

    /// Removes a directory that was found at startup.
    pub(super) fn remove_directory(&mut self, directory: Arc<StreamDirectory>, stream: u64) {
        let id = LogId::from_directory(&directory);
        self.remove_log(Log::in_files(directory, 1, 0), id, stream);
    }

    /// Removes a stream that was found at startup, including its Raft log.
    pub(super) fn remove_found(&mut self, found: RecoveredFiles) {
        let number = found.directory.number;
        if let Some(member) = &found.member {
            self.remove_member(number, member);
        }
        self.remove_directory(found.directory, number);
    }

    /// Submits the pending removals, and retries failed ones. `now` is [`MonoTime::NEVER`] during
    /// shutdown.
    pub(super) fn submit_file_ops(&mut self, now: MonoTime, outbox: &mut Outbox) {
        let is_retry_due = now < MonoTime::NEVER && self.retry_at.is_none_or(|at| at <= now);
        for RemovedLog { id, log, .. } in self.logs.values_mut().take(REMOVALS_PER_SLICE) {
            if log.write_error().is_some() && is_retry_due {
                log.retry();
                self.retry_at = Some(now.after(HEARTBEAT_INTERVAL));
            }
            let mut ops = Vec::new();
            log.take_requests(&mut ops);
            outbox.submit(*id, ops);
        }

        for log in self.members.values_mut().take(REMOVALS_PER_SLICE) {
            if let Some(update) = log.take_deletion() {
                outbox.update_wal(update);
            }
        }
    }

    /// Handles a WAL event. Returns whether the stream's member is now gone.
    pub(super) fn handle_wal_event(&mut self, stream: StreamId, event: MemberEvent) -> bool {
        let Some(log) = self.members.get_mut(&stream.0) else {
            return false;
        };
        log.handle_event(event);
        let is_removed = log.is_idle();
        if is_removed {
            self.members.remove(&stream.0);
        }
        is_removed
    }

    /// Handles a file result. Returns the stream's number if its directory is now gone.
    pub(super) fn handle_file_result(
        &mut self,
        id: LogId,
        ticket: Ticket,
        result: FileResult,
    ) -> Option<u64> {
        let number = id.directory_number();
        let log = &mut self.logs.get_mut(&number)?.log;
        log.handle_completion(ticket, result);
        if log.durable() != log.end() {
            return None;
        }
        self.logs.remove(&number).map(|removed| removed.stream)
    }
}
