//! Sends a stream's dead letters (copies of messages that a consumer has abandoned), and handles
//! their acks. *Off the hot path.*
//!
//! A stream subscribes to a secret inbox before it sends its first dead letter. A letter's reply
//! subject consists of that inbox, the consumer's name and the message's sequence.

use super::Dispatcher;
use crate::consumer::{Action, DeadLetter, DeadLetterFailure, Moment};
use crate::stream::{Publication, StreamEffect, StreamSubscription};
use serde::Deserialize;
use std::fmt::Debug;
use trunkline_base::budget::cost;

/// The error code with which a stream reports that too many messages are queued.
const TOO_BUSY_CODE: u64 = 429;
/// Maximum number of bytes of a response that are parsed. A publish ack is much shorter.
const MAX_RESPONSE_BYTES: usize = 4096;

/// A stream's subscription for the acks of its dead letters.
#[derive(Debug, Default)]
pub(in crate::stream) struct DeadLetterInbox {
    /// The inbox's subject prefix. `None` once the inbox is closed.
    prefix: Option<String>,
    effect: Option<StreamEffect>,
    /// A warning for the server's log. One at a time is enough, because letters are retried.
    warning: Option<String>,
}

/// The target stream's publish ack.
#[derive(Deserialize)]
struct Acknowledgement {
    stream: String,
    error: Option<Rejection>,
}

#[derive(Deserialize)]
struct Rejection {
    #[serde(default)]
    code: u64,
    description: String,
}

impl Dispatcher<'_> {
    /// Assigns reply subjects to the consumers' new dead letters, and queues them for sending.
    #[cold]
    pub(super) fn queue_dead_letters(&mut self) {
        let inbox = self.dead_letter_inbox.get_or_insert_default();
        let prefix = inbox.prefix.get_or_insert_with(|| {
            let prefix = format!("$JSC.R.{}", self.core.random.next_name());
            inbox.effect = Some(StreamEffect::Subscribe(
                StreamSubscription::DeadLetters,
                Some(format!("{prefix}.*.*")),
            ));
            prefix
        });
        let prefix = prefix.clone();

        for mut queued in std::mem::take(&mut self.core.consumers.dead_letters) {
            if let Action::DeadLetter(letter) = &mut queued.output.action {
                letter.reply = format!("{prefix}.{}.{}", queued.consumer, letter.sequence);
                self.report_unstored(&queued.consumer, letter);
            }
            let outputs = &mut self.core.consumers.outputs;
            outputs.push_unordered(queued, &self.core.log);
        }
    }

    /// Logs why a consumer's earlier dead letters were not stored, if they failed. A missing
    /// response may be due to size: with its added headers, a letter can exceed both `max_payload`
    /// and the limit of a leaf node link.
    fn report_unstored(&mut self, name: &str, letter: &DeadLetter) {
        let consumer = self.core.consumers.get(name);
        let Some(failure) = consumer.and_then(|consumer| consumer.dead_letter_failure()) else {
            return;
        };

        let mut reason = failure.text().to_owned();
        let time = self.core.time;
        let bytes = letter.headers.len() + letter.payload.len();
        let sequence = letter.sequence;
        let max_payload = self.core.server.max_payload;
        if *failure == DeadLetterFailure::NoResponse && bytes > max_payload {
            reason += &format!(
                "; the dead letter for message {sequence} has {bytes} bytes, which exceeds \
                 max_payload ({max_payload}) and may be too large for a leaf node link"
            );
            self.core.with_consumer(name, time, |consumer, _, outputs| {
                let rejection = Some(reason.clone());
                consumer.handle_dead_letter_response(sequence, rejection, time.now, outputs);
            });
        }

        let inbox = self
            .dead_letter_inbox
            .as_mut()
            .expect("the inbox is created before a dead letter is queued");
        inbox.warning = Some(format!(
            "cannot store the dead letters of consumer {name:?}: {reason:?}"
        ));
    }

    /// Handles a response to a dead letter. Other subscribers of the letter's subject may respond
    /// too, so anything but a publish ack is ignored.
    pub fn handle_dead_letter_ack(&mut self, message: &Publication<'_>, time: Moment) {
        let subject = str::from_utf8(message.subject.as_bytes()).unwrap_or_default();
        let mut tokens = subject.rsplit('.');
        let (Some(Ok(sequence)), Some(name)) = (tokens.next().map(str::parse), tokens.next())
        else {
            return;
        };

        let payload = &message.payload[..message.payload.len().min(MAX_RESPONSE_BYTES)];
        self.core.log.meter.count(payload.len() * cost::JSON_BYTE);
        let Ok(Acknowledgement { stream, error }) = serde_json::from_slice(payload) else {
            return;
        };

        let is_busy = matches!(&error, Some(error) if error.code == TOO_BUSY_CODE);
        let rejection =
            error.map(|error| format!("stream {stream} rejected them: {}", error.description));
        self.core.with_consumer(name, time, |consumer, _, outputs| {
            consumer.handle_dead_letter_response(sequence, rejection, time.now, outputs);
            if is_busy {
                consumer.defer_dead_letter(sequence, time.now);
            }
        });
    }

    /// Closes the inbox, because the stream stops serving on this server.
    pub fn close_dead_letter_inbox(&mut self) {
        if let Some(inbox) = &mut self.dead_letter_inbox {
            inbox.prefix = None;
            inbox.effect = Some(StreamEffect::Subscribe(
                StreamSubscription::DeadLetters,
                None,
            ));
        }
    }

    pub(in crate::stream) fn poll_effect(&mut self) -> Option<StreamEffect> {
        let inbox = self.dead_letter_inbox.as_mut()?;
        let effect = (inbox.effect.take()).or_else(|| inbox.warning.take().map(StreamEffect::Warn));
        if inbox.prefix.is_none() {
            *self.dead_letter_inbox = None;
        }
        effect
    }
}
