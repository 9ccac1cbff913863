//! The messages, events and effects that a stream has for its host. *Hot path.*

use super::messages::Outgoing;
use super::{Stream, StreamEffect};
use crate::consumer::Event;
use std::sync::Arc;
use trunkline_log::Filter;

impl Stream {
    /// Finds the message for [`Stream::next_message`]. Returns whether there is one.
    #[inline]
    pub fn prepare_message(&mut self) -> bool {
        self.core.replies.is_ready(self.core.log.durable())
            || self.core.consumers.outputs.prepare(&mut self.core.log)
    }

    /// Does what has waited for deliveries that have left now, and returns whether there was any
    /// such work. To be called when [`Stream::prepare_message`] says no. Then the stream must run.
    pub fn catch_up(&mut self) -> bool {
        let Some((delivered, was_behind)) = self.core.consumers.outputs.catch_up() else {
            return false;
        };
        for (first, last) in delivered.ranges() {
            self.core.release(Filter::all(), first, last);
        }
        was_behind || delivered.ranges().len() > 0
    }

    /// Gives back the memory of buffers that are empty. To be called when
    /// [`Stream::prepare_message`] says no.
    pub fn shrink(&mut self) {
        self.core.replies.shrink();
        self.core.consumers.shrink();
        self.core.atomic.shrink();
        self.jobs.shrink();
        self.admission.shrink();
    }

    /// The next message that may leave, if it is an answer for such a reply subject: that subject,
    /// the headers and the payload.
    pub fn next_answer(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<[Vec<u8>; 3]> {
        let durable = self.core.log.durable();
        let answers = self.core.replies.next_queue(durable);
        is_wanted(answers.next_to(durable)?).then_some(())?;
        let answer = answers.pop(durable)?;
        Some([answer.to, answer.headers, answer.payload].map(<[u8]>::to_vec))
    }

    /// The next message that may leave. It comes before the next change of the stream.
    #[inline]
    pub fn next_message(&mut self) -> Option<Outgoing<'_>> {
        let (durable, outputs) = (self.core.log.durable(), &mut self.core.consumers.outputs);
        if self.core.replies.is_ready(durable) {
            outputs.forget_last();
            let answers = self.core.replies.next_queue(durable);
            let (answer, reply, is_of_service) = answers.pop_with_reply(durable)?;
            return Some(Outgoing {
                reply,
                is_of_service,
                ..answer.into()
            });
        }
        outputs.next_message(&self.core.ack_tokens, &mut self.core.log)
    }

    /// The last message has not reached any client. Returns whether a consumer has sent it.
    pub fn undelivered(&mut self) -> bool {
        let Some((name, to, sequence)) = self.core.consumers.outputs.take_last() else {
            return false;
        };
        self.core
            .tell_consumer(&name, self.core.time, |consumer, _, _| {
                consumer.undelivered(&to, sequence);
            })
    }

    /// The next event of a consumer, with its name.
    pub fn next_event(&mut self) -> Option<(Arc<str>, Event)> {
        self.core.consumers.next_event()
    }

    /// Whether it may have a [`StreamEffect`].
    #[inline]
    pub fn may_have_effects(&self) -> bool {
        self.sourcing.is_some()
            || self.backups.is_some()
            || self.service.is_some()
            || self.letter_inbox.is_some()
    }

    pub fn poll_effect(&mut self) -> Option<StreamEffect> {
        let of_feeds = self
            .sourcing
            .as_mut()
            .and_then(|own| own.poll_effect(&self.core.log));
        of_feeds
            .or_else(|| self.backups.as_mut()?.effects.pop_front())
            .or_else(|| self.service.as_mut()?.poll_effect())
            .or_else(|| self.dispatcher().poll_effect())
    }

    /// Whether it has subscribed for the acknowledgements of dead letters.
    pub fn has_letter_inbox(&self) -> bool {
        self.letter_inbox.is_some()
    }

    /// Whether a letter of one of its consumers waits for its acknowledgement.
    pub fn has_dead_letters(&self) -> bool {
        self.has_letter_inbox() && self.consumers().iter().any(|it| it.has_dead_letters())
    }
}
