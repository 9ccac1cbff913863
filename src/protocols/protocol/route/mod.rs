//! The protocol between the servers of a cluster, as in nats-server 2.15 (`route.go`).
//!
//! ```text
//! RS+  [account] pattern [queue weight]         LS+ origin [account] pattern [queue weight]
//! RS-  [account] pattern [queue]                LS- origin [account] pattern [queue]
//! RMSG [account] subject [reply | + reply queue… | | queue…] size
//! HMSG … header_len size                        LMSG origin … header_len size
//! ```
//!
//! A pinned account's connection omits the account. `origin` is the cluster of a leaf node behind
//! the remote server. Gateways use the route protocol without origins. Leaf nodes send `LS+`,
//! `LS-`, `LMSG` and `HMSG` without origin and account, and their `LMSG` has no `header_len`.
//!
//! | file | contents |
//! |---|---|
//! | `parser` | parses bytes into operations |
//! | `writer` | encodes interest and messages |
//! | `delivery` | the stored subject of a JetStream delivery |
//! | `marks` | reply subjects between clusters |
//! | `greeting` | the JSON of `INFO` and `CONNECT` |

pub mod delivery;
pub mod greeting;
pub mod marks;
pub mod parser;
pub mod writer;

use super::message::{NonCanonicalMessage, UniformBatch};
use super::parser::is_blank;

/// Maximum length of a control line between servers, including its CRLF. The length of every
/// argument therefore fits in 16 bits.
pub const LINE_BYTES_MAX: usize = u16::MAX as usize;
/// Maximum member count that a server announces for a queue group.
pub const WEIGHT_MAX: u32 = 999_999_999;

/// A complete operation from a remote server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteOp<'a> {
    /// Messages in canonical form (single spaces and CRLF) and without queue groups. Their tails
    /// (the bytes after the subject) can be forwarded verbatim.
    Messages {
        account: &'a [u8],
        uniform: UniformBatch<'a>,
    },
    /// Any other message. Its tail must be rewritten.
    NonCanonicalMessage {
        /// The cluster of the leaf node from which the remote server received the message, or
        /// empty.
        origin: &'a [u8],
        account: &'a [u8],
        groups: QueueGroups<'a>,
        message: NonCanonicalMessage<'a>,
    },
    Interest(InterestOp<'a>),
    Connect(&'a [u8]),
    Info(&'a [u8]),
    Ping,
    Pong,
    /// `+OK`, and `A+` and `A-`, which mean nothing on a route.
    Ignored,
    Err(&'a [u8]),
}

/// An interest update: the remote server's new number of subscriptions for one pattern and queue
/// group.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InterestOp<'a> {
    /// Empty for the server's own clients.
    pub origin: &'a [u8],
    /// Empty on the connection of a pinned account.
    pub account: &'a [u8],
    pub pattern: &'a [u8],
    /// Empty for plain subscriptions.
    pub queue: &'a [u8],
    /// The member count of a queue group, or 1 for any number of plain subscriptions. 0 withdraws
    /// the interest. At most [`WEIGHT_MAX`].
    pub weight: u32,
}

/// The space-separated names of the queue groups that each get one copy of a message.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct QueueGroups<'a>(&'a [u8]);

impl<'a> QueueGroups<'a> {
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// How often the first name is repeated. Between Trunkline servers, this counts how often the
    /// message was rerouted. A rerouted message goes to the queue groups only. Clients cannot cause
    /// a repetition, and nats-server treats the repeats as one name.
    pub fn repetitions(self) -> usize {
        let mut names = self.names();
        let first = names.next();
        names.take_while(|name| Some(*name) == first).count()
    }

    pub fn names(self) -> impl Iterator<Item = &'a [u8]> {
        let words = self.0.split(|byte| is_blank(*byte));
        words.filter(|word| !word.is_empty())
    }
}
