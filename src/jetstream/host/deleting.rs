//! Deletes streams. The client gets its response once no restart can bring the stream back, or an
//! error if the removal keeps failing. A large stream's memory is freed a little at a time, so that
//! the shard is not blocked. *Control path.*
//!
//! If the files cannot be removed, the stream still disappears immediately, and the removal is
//! retried. A restart before it succeeds can bring the stream back.

use super::PurgeProgress;
use super::context::HostContext;
use super::deletions::{Deleting, DeletionReply, RETRY_DELAY};
use super::interests::SubscriptionRole;
use super::slot::{SlotState, StreamSlot};
use super::stream_host::StreamHost;
use super::table::StreamTable;
use super::view::StreamView;
use crate::consumer::Status;
use crate::ids::StreamId;
use crate::responses::ResponseQueue;
use trunkline_base::clock::MonoTime;
use trunkline_log::{FileResult, Log, Storage, Ticket};

/// Maximum number of deletions that one step of an account purge processes. The others follow when
/// these are done.
const MAX_DELETIONS_PER_STEP: usize = 64;

impl StreamView<'_> {
    /// Deletes the stream, whatever its state. Its subjects are released immediately.
    pub(super) fn delete(&mut self, mut deletion_reply: DeletionReply) {
        assert!(!self.slot.is_leaving, "a deleted stream is about to move");
        self.stop_background();

        // The client of a restore in progress gets an error.
        if let Some(open) = self.slot.as_open()
            && let Some((reply, payload)) = open.stream.restore_failure_reply()
        {
            if deletion_reply.subject.is_empty() {
                deletion_reply = DeletionReply {
                    subject: reply.into(),
                    payload,
                    is_error: true,
                }
            } else {
                self.context.responder.respond(reply, b"", &payload)
            }
        }

        self.set_timer(MonoTime::NEVER);
        let slot = &mut *self.slot;
        let (log, responses) = match slot.take_state() {
            SlotState::Unloaded(closed)
            | SlotState::Loading(closed, _)
            | SlotState::Failed(closed) => {
                self.context.usage.adjust_storage(closed.bytes, 0);
                // This log never writes, so it needs no secret.
                let mut log = Log::in_files(closed.directory, 1, 0);
                if slot.sets_files_aside {
                    log.quarantine_on_delete();
                }
                (log, Default::default())
            }
            SlotState::Open(mut open) | SlotState::Recovering(mut open) => {
                self.context.usage.remove(self.key, &open);
                open.stream
                    .abort_requests(|response| self.context.responder.respond_with(response));
                let (log, consumers, responses, waiting_pulls) = open.stream.into_parts();
                self.context.deletions.consumers.push(consumers);
                let status = Status::ConsumerDeleted.to_string();
                for client in waiting_pulls {
                    self.context
                        .responder
                        .respond(&client, status.as_bytes(), b"");
                }
                (log, responses)
            }
            SlotState::Arriving(_) => unreachable!("a deletion waits for the end of a move"),
            SlotState::Deleting(_) | SlotState::Deleted => unreachable!("a stream is deleted once"),
        };

        self.subscribe(SubscriptionRole::Messages, &[]);
        self.sync_subscriptions();
        self.finish_startup_load();
        self.context.usage.settle();
        self.remove_log(log, responses, deletion_reply);
    }

    fn remove_log(
        &mut self,
        log: Log,
        responses: [ResponseQueue; 2],
        deletion_reply: DeletionReply,
    ) {
        let mut deleting = Deleting {
            log,
            responses,
            deletion_reply,
            retry_at: None,
            failure_count: 0,
        };
        self.context.scheduler.busy.push(self.key);
        if deleting.log.storage() == Storage::Memory {
            return self.context.finish_deleting(deleting);
        }

        deleting.log.delete();
        self.slot.state = SlotState::Deleting(Box::new(deleting));
        self.context.deletions.stream_keys.insert(self.key);
        self.context.scheduler.dirty.push(self.key);
    }

    /// Handles the result of a file operation for a deleted stream.
    pub(super) fn handle_removal_result(&mut self, ticket: Ticket, result: FileResult) {
        let slot = &mut *self.slot;
        let SlotState::Deleting(deleting) = &mut slot.state else {
            // The stream is already gone. This is the result of a read that its deletion did not
            // wait for.
            return;
        };

        deleting.log.handle_completion(ticket, result);
        if deleting.log.durable() == deleting.log.end() {
            if let SlotState::Deleting(deleting) = slot.take_state() {
                self.context.deletions.stream_keys.remove(&self.key);
                self.context.finish_deleting(*deleting);
            }
        } else if let Some(error) = deleting.log.write_error() {
            deleting.record_failure(error, &mut self.context.responder);
            let retry_at = self.context.responder.time.now.after(RETRY_DELAY);
            deleting.retry_at = Some(retry_at);
            self.set_timer(retry_at);
        } else {
            self.context.scheduler.dirty.push(self.key);
        }
    }

    /// Retries a failed removal, if that is due.
    pub(super) fn run_deleting(&mut self) {
        let now = self.context.responder.time.now;
        if let SlotState::Deleting(deleting) = &mut self.slot.state
            && deleting.retry_at.take_if(|at| *at <= now).is_some()
        {
            deleting.log.retry();
            self.context.scheduler.dirty.push(self.key);
        }
    }
}

impl StreamTable {
    /// Deletes a stream, whatever its state. Its name and subjects are released immediately.
    pub(super) fn delete(
        &mut self,
        context: &mut HostContext,
        key: u32,
        deletion_reply: DeletionReply,
    ) {
        self.release_name(context, key);
        self.view(key, context).delete(deletion_reply);
    }

    /// Removes the files of a stream whose creation was interrupted by a crash.
    pub(super) fn delete_unfinished(&mut self, context: &mut HostContext, id: StreamId, log: Log) {
        let slot = StreamSlot::new(id, String::new(), SlotState::Deleted);
        let key = self.insert_unnamed(slot);
        self.view(key, context)
            .remove_log(log, Default::default(), DeletionReply::default());
    }
}

impl HostContext {
    /// Sends a stream's last responses, once no restart can bring it back.
    fn finish_deleting(&mut self, mut deleting: Deleting) {
        for responses in &mut deleting.responses {
            while let Some(response) = responses.pop(deleting.log.end()) {
                self.responder.respond_with(response);
            }
        }

        let reply = deleting.deletion_reply;
        self.responder.respond(&reply.subject, b"", &reply.payload);
        self.deletions.logs.push(deleting.log);
    }
}

impl StreamHost {
    /// Removes the slot of a stream that is completely gone.
    pub(super) fn remove(&mut self, key: u32) {
        self.streams.remove(&mut self.context, key);
        if let Some(replicas) = &mut self.replicas {
            replicas.handle_removal(&mut self.streams, &mut self.context, key);
        }
    }

    /// Advances the pending deletions, and returns their progress. This works even if
    /// [`StreamHost::run`] is not being called.
    pub(super) fn purge_step(&mut self) -> PurgeProgress {
        self.context.deletions.free_step();

        let mut any_waiting = false;
        let mut any_failed = false;
        let keys = self.context.deletions.stream_keys.iter().copied();
        for key in keys.take(MAX_DELETIONS_PER_STEP).collect::<Vec<_>>() {
            self.view(key).run_deleting();
            if let SlotState::Deleting(deleting) = &self.streams[key].state {
                any_failed |= deleting.retry_at.is_some();
                any_waiting |= deleting.retry_at.is_none();
            }
        }

        // Memory still to be freed comes first, then removals in progress, and then removals that
        // have failed.
        match (self.context.deletions.is_freed(), any_waiting, any_failed) {
            (false, ..) => PurgeProgress::More,
            (true, true, _) => PurgeProgress::Waiting,
            (true, false, true) => PurgeProgress::Failed,
            (true, false, false) => PurgeProgress::Done,
        }
    }
}
