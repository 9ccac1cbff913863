//! Ingests the messages of atomic and fast batches. *Hot path.*

use super::Intake;
use crate::advisory::AbandonReason;
use crate::errors;
use crate::stream::admission::{
    Accepted, Batch, BatchPosition, Declined, End, Next, Notifier, Origin,
};
use crate::stream::headers::{PublishHeaders, without_level};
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
    ) -> Result<Accepted, Declined> {
        let batches = &mut self.admission.atomic;
        let mut batch = batches.batch_for(&self.core.server, message, id, position)?;
        let result = if position.end == End::No {
            batch.add(message);
            if batches.bytes() + batch.bytes() > quota.batches {
                return Err(errors::ATOMIC_PUBLISH_TOO_MANY.into());
            }
            Ok(Accepted::Waiting)
        } else {
            batch.close(message, position.end);
            let result = self.store_batch(&batch, id, quota);
            if result != Err(Declined::Unread) {
                return result;
            }
            // The commit must wait for a read. Undo the close, so that this message can be retried.
            batch.reopen(position.end);
            result
        };
        let batches = &mut self.admission.atomic;
        batches.put(id, batch, &self.core.server, self.core.time.now.nanos());
        result
    }

    /// Checks all messages, and then stores them all. The log writes them in one commit batch, so a
    /// crash cannot leave only some.
    fn store_batch(
        &mut self,
        batch: &Batch,
        id: &[u8],
        quota: &Quota,
    ) -> Result<Accepted, Declined> {
        if self.core.config.allow_msg_counter {
            self.admission
                .counters
                .load_all(&mut self.core.log, batch)?;
        }
        let target = self.target(quota);
        let headers = batch.headers();
        let mut all = self.admission.check_atomic(&target, batch, &headers)?;
        let mut sequence = 0;
        for checked in &mut all {
            // All messages were checked before the first was stored, so they got the same
            // timestamp. Assign each its own.
            checked.time = self.core.log.time_for(checked.time);
            sequence = self.store(checked);
        }
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(id).into_owned(),
            count: all.len() as u64,
            is_duplicate: false,
        })
    }

    /// Handles a message of a fast batch. `reply` comes from `admission::reply_of`.
    pub(super) fn accept_fast(
        &mut self,
        message: &Publication<'_>,
        reply: &[u8],
        publish_headers: &PublishHeaders<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let target = self.target(quota);
        let tag = target.tag_of(message, reply, publish_headers)?;
        if origin == Origin::Trace {
            return Ok(Accepted::Told);
        }
        // Check the message before advancing the batch. If it must wait for a read, it is retried,
        // which is only possible while the batch is unchanged.
        let stored = Publication {
            headers: &without_level(message.headers),
            ..*message
        };
        let checked = match self.admission.check_fast(&target, &stored, publish_headers) {
            Err(Declined::Unread) => return Err(Declined::Unread),
            checked => checked.map_err(Declined::into_error),
        };
        let original = self.admission.original(&target, publish_headers);
        let mut batch = self
            .admission
            .fast
            .batch_for(&self.core.server, message, &tag)?;
        let to = if self.core.config.no_ack {
            b""
        } else {
            message.reply
        };
        let replies = &mut self.core.replies;
        let log = &self.core.log;
        let client = &mut Notifier { replies, log, to };
        let next = match self.admission.fast.advance(&mut batch, &tag, client) {
            Some(next) => next,
            None => {
                let stored = checked.map(|checked| self.store(&checked));
                if stored == Err(crate::errors::ATOMIC_PUBLISH_DUPLICATE) {
                    self.count_duplicate(message);
                }
                let replies = &mut self.core.replies;
                let log = &self.core.log;
                let client = &mut Notifier { replies, log, to };
                let batches = &self.admission.fast;
                batches.settle(&mut batch, &tag, stored, original, client)?
            }
        };
        let (sequence, is_duplicate) = match next {
            Next::Open => {
                let batches = &mut self.admission.fast;
                batches.put(
                    tag.batch,
                    batch,
                    &self.core.server,
                    self.core.time.now.nanos(),
                );
                return Ok(Accepted::Told);
            }
            Next::Over => (batch.stored, false),
            Next::Duplicate(first) => (first, true),
        };
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(tag.batch).into_owned(),
            count: batch.last,
            is_duplicate,
        })
    }
}
