//! The messages that a stream takes in and gives out. *Hot path.*

use crate::answers::Answer;
use std::fmt::Debug;
use trunkline_base::subject::Subject;

/// A message for a stream. Without a reply subject nothing is ever answered.
#[derive(Clone, Copy, Debug)]
pub struct Publication<'a> {
    pub subject: Subject<'a>,
    /// Empty: none.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl<'a> Publication<'a> {
    /// The message with the result of a transform, if there is one and it is a subject.
    #[inline]
    pub(super) fn stored_as(&self, subject: Option<&'a [u8]>) -> Publication<'a> {
        Publication {
            subject: subject.and_then(Subject::new).unwrap_or(self.subject),
            ..*self
        }
    }
}

/// The messages that follow one for the same subscription. Each one that is read counts as taken.
pub trait MessageBatch<'a>: Iterator<Item = Publication<'a>> {
    /// Some of the messages that are not read yet, for a prefetch. None is taken by this.
    #[inline]
    fn ahead(&self) -> impl Iterator<Item = Publication<'a>> {
        std::iter::empty()
    }

    /// The message that was read last is not taken. It begins the next message batch, and this one
    /// ends.
    fn put_back(&mut self);
}

/// The rest of a message batch of one.
impl<'a> MessageBatch<'a> for std::iter::Empty<Publication<'a>> {
    fn put_back(&mut self) {
        unreachable!("no message was read");
    }
}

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
