//! Ingests the messages of atomic and fast batches. *Hot path.*

use super::Intake;
use crate::advisory::AbandonReason;
use crate::errors;
use crate::stream::admission::{
    Batch, BatchPosition, BatchStatus, CommitKind, MessageOrigin, NotAccepted, Notifier,
    PublishOutcome,
};
use crate::stream::headers::{PublishHeaders, without_api_level};
use crate::stream::{Publication, Quota};

impl Intake<'_> {
    /// Takes the next abandoned batch's ID and reason.
    pub fn next_abandoned_batch(&mut self) -> Option<(String, AbandonReason)> {
        self.admission.atomic.next_abandoned()
    }

    /// Handles a message of an atomic batch. A rejection ends the batch.
    pub(super) fn accept_atomic(
        &mut self,
        message: &Publication<'_>,
        id: &[u8],
        position: &BatchPosition,
        quota: &Quota,
    ) -> Result<PublishOutcome, NotAccepted> {
        let batches = &mut self.admission.atomic;
        let mut batch = batches.take_or_start(&self.core.server, message, id, position)?;
        let result = if position.commit == CommitKind::None {
            batch.add(message);
            if batches.bytes() + batch.bytes() > quota.batches {
                return Err(errors::ATOMIC_PUBLISH_TOO_MANY.into());
            }
            Ok(PublishOutcome::BatchPending)
        } else {
            batch.close(message, position.commit);
            let result = self.store_batch(&batch, id, quota);
            if result != Err(NotAccepted::NeedsRead) {
                return result;
            }

            // The commit must wait for a read. Undo the close, so that this message can be retried.
            batch.reopen(position.commit);
            result
        };

        let batches = &mut self.admission.atomic;
        batches.put_back(id, batch, &self.core.server, self.core.time.now.nanos());
        result
    }

    /// Checks all messages, and then stores them all. The log writes them in one commit batch, so a
    /// crash cannot leave only some.
    fn store_batch(
        &mut self,
        batch: &Batch,
        id: &[u8],
        quota: &Quota,
    ) -> Result<PublishOutcome, NotAccepted> {
        if self.core.config.allow_msg_counter {
            self.admission
                .counters
                .load_all(&mut self.core.log, batch)?;
        }

        let context = self.context(quota);
        let headers = batch.headers();
        let mut checked_messages = self.admission.check_atomic(&context, batch, &headers)?;

        let mut sequence = 0;
        for checked in &mut checked_messages {
            // All messages were checked before the first was stored, so they got the same
            // timestamp. Assign each its own.
            checked.time = self.core.log.next_timestamp(checked.time);
            sequence = self.store(checked);
        }
        Ok(PublishOutcome::Batch {
            sequence,
            id: String::from_utf8_lossy(id).into_owned(),
            count: checked_messages.len() as u64,
            is_duplicate: false,
        })
    }

    /// Handles a message of a fast batch. `reply` comes from `admission::fast_batch_reply`.
    pub(super) fn accept_fast(
        &mut self,
        message: &Publication<'_>,
        reply: &[u8],
        publish_headers: &PublishHeaders<'_>,
        quota: &Quota,
        origin: MessageOrigin,
    ) -> Result<PublishOutcome, NotAccepted> {
        let context = self.context(quota);
        let tag = context.check_fast_reply(message, reply, publish_headers)?;
        if origin == MessageOrigin::Trace {
            return Ok(PublishOutcome::AlreadyResponded);
        }

        // Check the message before advancing the batch. If it must wait for a read, it is retried,
        // which is only possible while the batch is unchanged.
        let stored = Publication {
            headers: &without_api_level(message.headers),
            ..*message
        };
        let admission = &*self.admission;
        let checked = match admission.check_fast(&context, &stored, publish_headers) {
            Err(NotAccepted::NeedsRead) => return Err(NotAccepted::NeedsRead),
            checked => checked.map_err(NotAccepted::into_error),
        };
        let duplicate_of = admission.find_duplicate(&context, publish_headers);

        // Advance the batch, and store the message unless it only controls or ends the batch.
        let batches = &mut self.admission.fast;
        let mut batch = batches.take_or_start(&self.core.server, message, &tag)?;
        let progress = &mut batch.progress;
        let notifier = &mut Notifier::new(self.core, message.reply);
        let status = match batches.advance(progress, &tag, notifier) {
            Some(status) => status,
            None => {
                let stored = checked.map(|checked| self.store(&checked));
                if stored == Err(errors::ATOMIC_PUBLISH_DUPLICATE) {
                    self.count_duplicate(message);
                }
                let notifier = &mut Notifier::new(self.core, message.reply);
                let batches = &self.admission.fast;
                batches.handle_store_result(progress, &tag, stored, duplicate_of, notifier)?
            }
        };

        let (sequence, is_duplicate) = match status {
            BatchStatus::Open => {
                let now = self.core.time.now.nanos();
                let batches = &mut self.admission.fast;
                batches.put_back(tag.batch, batch, &self.core.server, now);
                return Ok(PublishOutcome::AlreadyResponded);
            }
            BatchStatus::Ended => (progress.last_stored, false),
            BatchStatus::Duplicate(original_seq) => (original_seq, true),
        };
        Ok(PublishOutcome::Batch {
            sequence,
            id: String::from_utf8_lossy(tag.batch).into_owned(),
            count: progress.last_received,
            is_duplicate,
        })
    }
}
