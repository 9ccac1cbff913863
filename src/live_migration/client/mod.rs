//! A NATS client for one side of a migration: the old servers or the new ones.
//!
//! The official client is unsuitable: it parses headers into a map, and a copy needs the raw bytes.
//!
//! | file | contents |
//! |---|---|
//! | `endpoint` | the addresses and credentials of a side |
//! | `handshake` | connecting and authenticating |
//! | `connection` | requests and subscriptions on one connection |
//! | `infos` | the JetStream API responses that a migration parses |
//! | `side` | a side's JetStream API, with reconnection |
//! | `blocking` | the same client, for the other commands |

mod blocking;
mod connection;
mod endpoint;
mod handshake;
mod infos;
mod side;

pub use blocking::BlockingClient;
pub(crate) use connection::{Connection, Delivery, PendingReply, Subscription};
pub(crate) use endpoint::{Endpoint, with_overrides};
pub(crate) use handshake::is_at_least;
pub(crate) use infos::{
    ConsumerInfo, Sequences, SourceInfo, StoredMessage, StreamInfo, StreamState,
};
pub(crate) use side::{REQUESTS_MAX, Side, parse_response};
