//! Deletes streams. The client gets its response once no restart can bring the stream back, or an
//! error if the removal keeps failing. A large stream's memory is freed a little at a time, so that
//! the shard is not blocked. *Control path.*

use super::Purging;
use super::context::HostContext;
use super::deletions::{Deleting, DeletionReply, RETRY_AFTER};
use super::interests::Role;
use super::slot::{State, StreamSlot};
use super::stream_host::StreamHost;
use super::table::StreamTable;
use super::view::StreamView;
use crate::answers::Answers;
use crate::consumer::Status;
use crate::ids::StreamId;
use trunkline_base::clock::Now;
use trunkline_log::{FileResult, Log, Storage, Ticket};

/// Maximum number of deletions that one step of an account purge processes. The others follow when
/// these are done.
const PURGED_A_STEP: usize = 64;

impl StreamView<'_> {
    /// Deletes the stream, whatever its state. Its subjects are released immediately.
    pub(super) fn delete(&mut self, mut deletion_reply: DeletionReply) {
        assert!(!self.slot.is_leaving, "a deleted stream is about to move");
        self.end_background(false);
        let of_restore = self
            .slot
            .as_open()
            .and_then(|it| it.stream.restore_failure_reply());
        if let Some((to, payload)) = of_restore {
            if deletion_reply.to.is_empty() {
                deletion_reply = DeletionReply {
                    to: to.into(),
                    payload,
                    is_refusal: true,
                }
            } else {
                self.context.responder.answer(to, b"", &payload)
            }
        }

        let slot = &mut *self.slot;

        self.context
            .scheduler
            .set_wake(self.key, &mut slot.wake, Now::NEVER);
        let (log, answers) = match slot.take_state() {
            State::Unloaded(closed) | State::Loading(closed, _) | State::Failed(closed) => {
                self.context.usage.storage_changes(closed.bytes, 0);
                // This log never writes, so it needs no secret.
                let mut log = Log::in_files(closed.directory, 1, 0);
                if slot.keeps_files {
                    log.keep_files();
                }
                (log, Default::default())
            }
            State::Open(mut open) | State::Recovering(mut open) => {
                self.context.usage.forget(self.key, &open);
                open.stream.refuse_waiting(|answer| {
                    let responder = &mut self.context.responder;
                    responder.answer(answer.to, answer.headers, answer.payload);
                });
                let (log, consumers, answers, waiting) = open.stream.end();
                self.context.deletions.consumers.push(consumers);
                let status = Status::ConsumerDeleted.to_string();
                for client in waiting {
                    self.context
                        .responder
                        .answer(&client, status.as_bytes(), b"");
                }
                (log, answers)
            }
            State::Arriving(_) => unreachable!("a deletion waits for the end of a move"),
            State::Deleting(_) | State::Deleted => unreachable!("a stream is deleted once"),
        };
        self.context.interests.set((self.key, Role::Messages), &[]);
        self.sync_subscriptions();
        self.end_start();
        self.context.usage.settle();
        self.remove_log(log, answers, deletion_reply);
    }

    fn remove_log(&mut self, log: Log, answers: [Answers; 2], deletion_reply: DeletionReply) {
        let mut deleting = Deleting {
            log,
            answers,
            deletion_reply,
            retry_at: None,
            failures: 0,
        };
        self.context.scheduler.busy.add(self.key);
        if deleting.log.storage() == Storage::Memory {
            return self.context.finish_deleting(deleting);
        }
        deleting.log.delete();
        self.slot.state = State::Deleting(Box::new(deleting));
        self.context.deletions.keys.insert(self.key);
        self.context.scheduler.changed.add(self.key);
    }

    /// Handles the result of a file operation for a deleted stream.
    pub(super) fn removal_done(&mut self, ticket: Ticket, result: FileResult) {
        let slot = &mut *self.slot;
        let State::Deleting(deleting) = &mut slot.state else {
            // The stream is already gone. This is the result of a read that its deletion did not
            // wait for.
            return;
        };
        deleting.log.completed(ticket, result);
        if deleting.log.durable() == deleting.log.end() {
            if let State::Deleting(deleting) = slot.take_state() {
                self.context.deletions.keys.remove(&self.key);
                self.context.finish_deleting(*deleting);
            }
        } else if let Some(obstacle) = deleting.log.fault() {
            deleting.note_failure(obstacle, &mut self.context.responder);
            let retry_at = self.context.responder.time.now.after(RETRY_AFTER);
            deleting.retry_at = Some(retry_at);
            self.context
                .scheduler
                .set_wake(self.key, &mut slot.wake, retry_at);
        } else {
            self.context.scheduler.changed.add(self.key);
        }
    }

    /// Retries a failed removal, if that is due.
    pub(super) fn run_deleting(&mut self) {
        let now = self.context.responder.time.now;
        if let State::Deleting(deleting) = &mut self.slot.state
            && deleting.retry_at.take_if(|at| *at <= now).is_some()
        {
            deleting.log.retry();
            self.context.scheduler.changed.add(self.key);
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
        self.forget_name(context, key);
        self.view(key, context).delete(deletion_reply);
    }

    /// Removes the files of a stream whose creation was interrupted by a crash.
    pub(super) fn delete_unfinished(&mut self, context: &mut HostContext, id: StreamId, log: Log) {
        let slot = StreamSlot::new(id, String::new(), State::Deleted);
        let key = self.insert_unnamed(slot);
        self.view(key, context)
            .remove_log(log, Default::default(), DeletionReply::default());
    }
}

impl HostContext {
    /// Sends a stream's last responses, once no restart can bring it back.
    fn finish_deleting(&mut self, mut deleting: Deleting) {
        for answers in &mut deleting.answers {
            while let Some(answer) = answers.pop(deleting.log.end()) {
                self.responder
                    .answer(answer.to, answer.headers, answer.payload);
            }
        }
        let DeletionReply { to, payload, .. } = deleting.deletion_reply;
        self.responder.answer(&to, b"", &payload);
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
    pub(super) fn purge_some(&mut self) -> Purging {
        self.context.deletions.free_some();
        let mut waiting = false;
        let mut failed = false;
        let first = self.context.deletions.keys.iter().take(PURGED_A_STEP);
        for key in first.copied().collect::<Vec<_>>() {
            self.view(key).run_deleting();
            if let State::Deleting(deleting) = &self.streams[key].state {
                failed |= deleting.retry_at.is_some();
                waiting |= deleting.retry_at.is_none();
            }
        }
        // Memory still to be freed comes first, then removals in progress, and then removals that
        // have failed.
        match (self.context.deletions.is_freed(), waiting, failed) {
            (false, ..) => Purging::More,
            (true, true, _) => Purging::Waiting,
            (true, false, true) => Purging::Failed,
            (true, false, false) => Purging::Done,
        }
    }
}
