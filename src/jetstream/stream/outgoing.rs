//! What a stream and its consumers say to clients, as messages. *Hot path.*

use super::Stream;
use crate::answers::Answer;
use crate::consumer::Event;
use std::sync::Arc;
use trunkline_log::Filter;

/// A message for the clients of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outgoing<'a> {
    /// The subject whose subscribers get it.
    pub to: &'a [u8],
    /// The subject that they see, if it is not `to`.
    pub shown: Option<&'a [u8]>,
    /// Empty: none.
    pub reply: &'a [u8],
    /// Empty: none.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    /// The service of the stream says it, so it may go to the private subjects of services.
    pub is_of_service: bool,
}

impl<'a> From<Answer<'a>> for Outgoing<'a> {
    fn from(answer: Answer<'a>) -> Outgoing<'a> {
        Outgoing {
            to: answer.to,
            shown: None,
            reply: b"",
            headers: answer.headers,
            payload: answer.payload,
            is_of_service: false,
        }
    }
}

impl Stream {
    /// Finds the message for [`Stream::next_message`]. Returns whether there is one.
    #[inline]
    pub fn prepare_message(&mut self) -> bool {
        self.replies.is_ready(self.log.durable()) || self.consumers.outputs.prepare(&mut self.log)
    }

    /// Does what has waited for deliveries that have left now, and returns whether there was any
    /// such work. To be called when [`Stream::prepare_message`] says no. Then the stream must run.
    pub fn catch_up(&mut self) -> bool {
        let Some((delivered, was_behind)) = self.consumers.outputs.catch_up() else {
            return false;
        };
        for (first, last) in delivered.ranges() {
            self.release(Filter::all(), first, last);
        }
        was_behind || delivered.ranges().len() > 0
    }

    /// Gives back the memory of buffers that are empty. To be called when
    /// [`Stream::prepare_message`] says no.
    pub fn shrink(&mut self) {
        self.replies.shrink();
        self.consumers.shrink();
        self.jobs.shrink();
        self.admission.shrink();
    }

    /// The next message that may leave, if it is an answer for such a reply subject: that subject,
    /// the headers and the payload.
    pub fn next_answer(&mut self, is_wanted: impl Fn(&[u8]) -> bool) -> Option<[Vec<u8>; 3]> {
        let durable = self.log.durable();
        let answers = self.replies.next_queue(durable);
        is_wanted(answers.next_to(durable)?).then_some(())?;
        let answer = answers.pop(durable)?;
        Some([answer.to, answer.headers, answer.payload].map(<[u8]>::to_vec))
    }

    /// The next message that may leave. It comes before the next change of the stream.
    #[inline]
    pub fn next_message(&mut self) -> Option<Outgoing<'_>> {
        let (durable, outputs) = (self.log.durable(), &mut self.consumers.outputs);
        if self.replies.is_ready(durable) {
            outputs.forget_last();
            let answers = self.replies.next_queue(durable);
            let (answer, reply, is_of_service) = answers.pop_with_reply(durable)?;
            return Some(Outgoing {
                reply,
                is_of_service,
                ..answer.into()
            });
        }
        outputs.next_message(&self.ack_tokens, &mut self.log)
    }

    /// The last message has not reached any client. Returns whether a consumer has sent it.
    pub fn undelivered(&mut self) -> bool {
        let Some((name, to, sequence)) = self.consumers.outputs.take_last() else {
            return false;
        };
        self.tell_consumer(&name, self.time, |consumer, _, _| {
            consumer.undelivered(&to, sequence);
        })
    }

    /// The next event of a consumer, with its name.
    pub fn next_event(&mut self) -> Option<(Arc<str>, Event)> {
        self.consumers.next_event()
    }
}
