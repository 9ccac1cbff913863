//! Stores the message of a dead letter again. *Control path.*

use super::Intake;
use crate::errors::{ApiError, STREAM_STORE_FAILED};
use crate::stream::admission::{MessageOrigin, NotAccepted, Verdict};
use crate::stream::headers::PublishHeaders;
use crate::stream::{Publication, Quota};
use trunkline_log::Sequence;

impl Intake<'_> {
    /// Stores a message whose subject is already transformed. Returns its sequence, or `None` if it
    /// has to wait. Unlike a publish, it fails if the stream would not keep the message.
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
        match self
            .admission
            .check(&context, message, &headers, MessageOrigin::Client)
        {
            Ok(Verdict::Duplicate(sequence)) => Ok(Some(sequence)),
            Ok(Verdict::Store(checked)) if checked.has_interest => Ok(Some(self.store(&checked))),
            Ok(Verdict::Store(_)) => Err(STREAM_STORE_FAILED
                .with("no consumer wants this subject, so the stream would not keep the message")),
            Err(NotAccepted::NeedsRead) => Ok(None),
            Err(NotAccepted::Rejected(error)) => Err(error),
        }
    }
}
