//! Stores the message of a dead letter again. *Control path.*

use super::Intake;
use crate::config::Retention;
use crate::errors::{ApiError, STREAM_STORE_FAILED};
use crate::stream::admission::{MessageOrigin, NotAccepted, Verdict};
use crate::stream::core::Core;
use crate::stream::headers::PublishHeaders;
use crate::stream::scan::require_index_entry;
use crate::stream::{Publication, Quota};
use trunkline_log::{NewMessage, Sequence};

impl Intake<'_> {
    /// Stores a message whose subject is already transformed. Returns its sequence, or `None` if it
    /// has to wait. Unlike a publish, it fails if the stream would not keep the message, or would
    /// discard unfinished work for it.
    pub(in crate::stream) fn store_dead_letter(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
    ) -> Result<Option<Sequence>, ApiError> {
        if self.must_queue() || self.is_overloaded(quota) {
            return Ok(None);
        }

        let headers = PublishHeaders::parse(message.headers);
        let context = self.context(quota);
        let verdict = self
            .admission
            .check(&context, message, &headers, MessageOrigin::Client);
        let result = verdict.and_then(|verdict| match verdict {
            Verdict::Duplicate(_) => Err(rejection("the message is a duplicate")),
            Verdict::Store(checked) if !checked.has_interest => Err(rejection(
                "no consumer wants this subject, so the stream would not keep the message",
            )),
            Verdict::Store(checked) => {
                check_capacity(self.core, &checked.message())?;
                Ok(self.store(&checked))
            }
        });
        match result {
            Ok(sequence) => Ok(Some(sequence)),
            Err(NotAccepted::NeedsRead) => Ok(None),
            Err(NotAccepted::Rejected(error)) => Err(error),
        }
    }
}

fn rejection(reason: &str) -> NotAccepted {
    NotAccepted::Rejected(STREAM_STORE_FAILED.with(reason))
}

/// Checks that the stream's limits would remove only messages that its consumers have finished.
fn check_capacity(core: &mut Core, message: &NewMessage<'_>) -> Result<(), NotAccepted> {
    // The subject's message may also be a newer value of a key.
    if let Some(max) = core.limits().per_subject()
        && let Some((_, subject)) = core.log.subject(message.subject.as_bytes())
        && subject.count >= max
    {
        return Err(rejection(
            "the message would replace another one on its subject",
        ));
    }
    let Some(max) = core.limits().max_totals() else {
        return Ok(());
    };

    let state = core.state();
    let mut messages = state.messages + 1;
    let mut bytes = state.bytes + core.log.storage().message_bytes(message);
    let mut next = state.first;
    while max.is_exceeded_by(messages, bytes) {
        let Some(oldest) = core.log.first_in(next, state.last) else {
            return Err(rejection(
                "the message is larger than the stream's max_bytes",
            ));
        };
        require_index_entry(&core.log, oldest)?;
        let is_unfinished = core.config.retention != Retention::Limits
            || core.consumers.is_needed(&core.log, oldest, false);
        if is_unfinished {
            return Err(rejection(
                "the stream is full, and would discard an unfinished message",
            ));
        }

        messages -= 1;
        bytes -= core
            .log
            .size_of(oldest)
            .expect("its index entry is in memory");
        next = oldest + 1;
    }
    Ok(())
}
