//! What servers of a cluster say to each other, as nats-server 2.15 does (`route.go`).
//!
//! ```text
//! RS+  [account] pattern [queue weight]         LS+ origin [account] pattern [queue weight]
//! RS-  [account] pattern [queue]                LS- origin [account] pattern [queue]
//! RMSG [account] subject [reply | + reply queue… | | queue…] size
//! HMSG … header_len size                        LMSG origin … header_len size
//! ```
//!
//! The connection of a pinned account leaves the account out. `origin` is the cluster of a leaf
//! node behind the other server. Gateways speak as routes do, without origins. Leaf nodes say
//! `LS+`, `LS-`, `LMSG` and `HMSG` without origin and account, and `LMSG` has no `header_len`.
//!
//! | file | what |
//! |---|---|
//! | `parser` | bytes to operations |
//! | `writer` | interest and messages to bytes |
//! | `delivery` | the subject that a delivery of JetStream shows |
//! | `marks` | reply subjects between clusters |
//! | `greeting` | the JSON of `INFO` and `CONNECT` |

pub mod delivery;
pub mod greeting;
pub mod marks;
pub mod parser;
pub mod writer;

use super::message::{LooseMessage, UniformBatch};
use super::parser::is_blank;

/// The longest control line that a server sends or takes, with its CRLF. Every argument of such a
/// line has a length that fits 16 bits.
pub const LINE_BYTES_MAX: usize = u16::MAX as usize;
/// The largest number of members that a server announces for a queue group.
pub const WEIGHT_MAX: u32 = 999_999_999;

/// A complete operation of another server.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RouteOp<'a> {
    /// Messages for no queue group in the usual form. Their tails can be forwarded unchanged.
    Messages {
        account: &'a [u8],
        uniform: UniformBatch<'a>,
    },
    /// Any other message. Its tail must be written again.
    LooseMessage {
        /// The cluster of the leaf node from which it has come to the other server, or empty.
        origin: &'a [u8],
        account: &'a [u8],
        groups: Groups<'a>,
        message: LooseMessage<'a>,
    },
    Interest(Announced<'a>),
    Connect(&'a [u8]),
    Info(&'a [u8]),
    Ping,
    Pong,
    /// `+OK`, and `A+` and `A-`, which mean nothing on a route.
    Ignored,
    Err(&'a [u8]),
}

/// How many subscriptions of one kind another server has from now on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Announced<'a> {
    /// Empty for the server's own clients.
    pub origin: &'a [u8],
    /// Empty on the connection of a pinned account.
    pub account: &'a [u8],
    pub pattern: &'a [u8],
    /// Empty for plain subscriptions.
    pub queue: &'a [u8],
    /// 0 for none; 1 for any number of plain subscriptions. At most [`WEIGHT_MAX`].
    pub weight: u32,
}

/// The queue groups of which one member gets a message, with blanks between their names.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Groups<'a>(&'a [u8]);

impl<'a> Groups<'a> {
    pub fn is_empty(self) -> bool {
        self.0.is_empty()
    }

    /// How often the first name is repeated. Between Trunklines that says how often servers have
    /// handed the message on, and such a message is for the groups only. No client can cause a
    /// repetition, and nats-server takes all of them as one name.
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
