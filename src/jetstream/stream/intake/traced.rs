//! Publishes a traced message. *Off the hot path.*

use super::Intake;
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use crate::stream::admission::{MessageOrigin, NotAccepted, PublishOutcome};
use crate::stream::headers::{HeaderName, PublishHeaders};
use crate::stream::{Publication, Quota};
use trunkline_base::go_text::go_quote;
use trunkline_protocols::events::trace::StreamStep;

impl Intake<'_> {
    /// Like [`Intake::publish`], but reports what happened to the message. With `is_trace_only`,
    /// the message is checked and a rejection is sent to its client, but nothing is changed.
    pub fn publish_traced(
        &mut self,
        message: &Publication<'_>,
        is_trace_only: bool,
        quota: &Quota,
        time: Moment,
    ) -> StreamStep {
        self.core.time = time;
        let mut step = StreamStep {
            stream: self.core.config.name.clone(),
            ..StreamStep::default()
        };
        if self.is_overloaded(quota) {
            self.reject_busy(message);
            step.error = self.trace_text(&errors::STREAM_TOO_MANY_REQUESTS, message);
            return step;
        }

        let subject = self.transformed_subject(message.subject);
        let stored = message.with_subject(subject.as_deref());
        let result = if is_trace_only {
            self.accept_transformed(&stored, quota, MessageOrigin::Trace)
        } else if self.must_queue() {
            Err(NotAccepted::NeedsRead)
        } else {
            self.accept_transformed(&stored, quota, MessageOrigin::Client)
        };
        let result = match result {
            // The trace does not wait for a disk read. A real publish is queued, and its outcome is
            // not traced.
            Err(NotAccepted::NeedsRead) if is_trace_only => return step,
            Err(NotAccepted::NeedsRead) => {
                self.enqueue(message, quota);
                return step;
            }
            result => result.map_err(NotAccepted::into_error),
        };

        match &result {
            Err(error) => step.error = self.trace_text(error, message),
            Ok(PublishOutcome::Duplicate(_)) => "msgid is duplicate".clone_into(&mut step.error),
            Ok(_) => {
                let subject = stored.subject.as_bytes();
                step.subject = String::from_utf8_lossy(subject).into_owned();
                step.has_no_interest = !self.context(quota).has_interest(subject);
            }
        }
        self.acknowledge(message, &result);
        step
    }

    /// Returns the text of a rejection in a trace. nats-server words it differently there than in
    /// acks.
    fn trace_text(&self, error: &ApiError, message: &Publication<'_>) -> String {
        let publish_headers = PublishHeaders::parse(message.headers);
        let header_text =
            |name| String::from_utf8_lossy(publish_headers.get(name).unwrap_or_default());
        let has_code = |other: ApiError| error.err_code == other.err_code;

        if has_code(errors::STREAM_WRONG_LAST_SEQUENCE) {
            // The description ends with the actual sequence. Both sequence checks use this error
            // code, so that number decides which one failed.
            let found = error.description.rsplit(' ').next().unwrap_or_default();
            let expected = publish_headers.number(HeaderName::ExpectedLastSequence);
            let last = self.core.state().last;
            return match expected.filter(|expected| *expected != last) {
                Some(expected) if found == last.to_string() => {
                    format!("last sequence mismatch: {expected} vs {found}")
                }
                _ => {
                    let expected = header_text(HeaderName::ExpectedLastSubjectSequence);
                    format!("last sequence by subject mismatch: {expected} vs {found}")
                }
            };
        }

        if has_code(errors::STREAM_WRONG_LAST_MSG_ID) {
            let expected = go_quote(&header_text(HeaderName::ExpectedLastId));
            let found = go_quote(&String::from_utf8_lossy(&self.admission.last_id));
            return format!("last msgid mismatch: {expected} vs {found}");
        }
        if has_code(errors::STREAM_MESSAGE_EXCEEDS_MAXIMUM)
            || has_code(errors::STREAM_HEADER_EXCEEDS_MAXIMUM)
        {
            return "maximum payload exceeded".to_owned();
        }
        if has_code(errors::MESSAGE_TTL_DISABLED) {
            return "message TTL disabled".to_owned();
        }

        let errors_without_code = [
            errors::STREAM_NOT_MATCH,
            errors::STREAM_ROLLUP_FAILED,
            errors::STREAM_STORE_FAILED,
        ];
        if errors_without_code.into_iter().any(has_code) {
            error.description.to_string()
        } else {
            format!("{} ({})", error.description, error.err_code)
        }
    }
}
