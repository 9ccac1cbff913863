//! The incoming and outgoing messages of a stream. *Hot path.*

use crate::responses::Response;
use bytes::Bytes;
use std::fmt::Debug;
use trunkline_base::subject::Subject;

/// A message published to a stream. Without a reply subject, it never gets a response.
#[derive(Clone, Copy, Debug)]
pub struct Publication<'a> {
    pub subject: Subject<'a>,
    /// Empty if there is no reply subject.
    pub reply: &'a [u8],
    pub headers: &'a [u8],
    pub payload: &'a [u8],
}

impl<'a> Publication<'a> {
    /// Returns the message with its subject replaced by `subject`, the result of a subject
    /// transform. If `subject` is `None` or invalid, the message is unchanged.
    #[inline]
    pub(super) fn with_subject(&self, subject: Option<&'a [u8]>) -> Publication<'a> {
        Publication {
            subject: subject.and_then(Subject::new).unwrap_or(self.subject),
            ..*self
        }
    }
}

/// The rest of a batch of consecutive messages for one subscription. The first message is passed
/// separately. Each message that is yielded counts as consumed.
pub trait MessageBatch<'a>: Iterator<Item = Publication<'a>> {
    /// Peeks at some of the upcoming messages, for prefetching, without consuming them.
    #[inline]
    fn peek_ahead(&self) -> impl Iterator<Item = Publication<'a>> {
        std::iter::empty()
    }

    /// Un-consumes the last message yielded, which ends this batch. That message starts the next
    /// one.
    fn put_back(&mut self);
}

/// The remainder of a batch that has only one message.
impl<'a> MessageBatch<'a> for std::iter::Empty<Publication<'a>> {
    fn put_back(&mut self) {
        unreachable!("no message was read");
    }
}

/// A message for the clients of an account.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Outgoing<'a> {
    /// The subject by which the message is routed.
    pub to: &'a [u8],
    /// The subject that subscribers see, if it differs from `to`.
    pub display_subject: Option<&'a [u8]>,
    /// Empty if there is no reply subject.
    pub reply: &'a [u8],
    /// Empty if there are no headers.
    pub headers: &'a [u8],
    pub payload: &'a [u8],
    /// A reference to `payload` if it is large and in the stream's cache. The recipient's shard can
    /// then copy it.
    pub shared_payload: Option<&'a Bytes>,
    /// Whether the message comes from the stream's service (such as the MQTT session store). Such a
    /// message may be sent to the private subjects of services.
    pub is_from_service: bool,
}

impl<'a> From<Response<'a>> for Outgoing<'a> {
    fn from(response: Response<'a>) -> Outgoing<'a> {
        Outgoing {
            to: response.subject,
            display_subject: None,
            reply: b"",
            headers: response.headers,
            payload: response.payload,
            shared_payload: None,
            is_from_service: false,
        }
    }
}
