//! What a user's grants need to know of streams and consumers. The server asks JetStream as any
//! client does, so the stream may be on any server. *Control path.*

use super::permissions::Permissions;
use std::sync::Arc;
use trunkline_base::ids::AccountId;

/// A question to JetStream, for another thread.
#[derive(Clone, Debug)]
pub struct Inquiry {
    pub account: AccountId,
    /// `$JS.API.`, or what stands for it with a default domain.
    pub api: String,
    pub topic: Topic,
    /// Those of the user that it is for.
    pub permissions: Arc<Permissions>,
    pub purpose: Purpose,
}

/// The reason for an inquiry, which decides whether a client waits for it, and for how long.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// It only renews what the shard remembers.
    Renewal,
    /// A message with a reply subject waits. Its client can hear an error, and try again.
    Request,
    /// A message without a reply subject waits, which is lost if it is refused.
    Publish,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Topic {
    Stream(String),
    /// The stream that stores this subject.
    StreamOf(String),
    /// A stream and its consumer.
    Consumer(String, String),
    /// The subject and the body of a request for a list.
    List(String, Vec<u8>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Finding {
    Stream(StreamFacts),
    Consumer(ConsumerFacts),
    /// The answer to a request for a list, with only what the user may use.
    Page(Vec<u8>),
    /// JetStream has answered with this error: its status, its code and its text.
    Failed(u16, u16, String),
    /// JetStream has not answered.
    Unknown,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct StreamFacts {
    pub name: String,
    pub subjects: Vec<String>,
    /// It may have messages with other subjects, from a mirror, sources or a transform.
    pub has_other_subjects: bool,
    /// An ack removes its message.
    pub is_work_queue: bool,
    /// The user with grants that has given it those other subjects.
    pub owner: Option<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ConsumerFacts {
    pub is_durable: bool,
    pub has_acks: bool,
    pub filters: Vec<String>,
    pub deliver_subject: String,
    /// The only user with grants that may use it.
    pub owner: Option<String>,
}
