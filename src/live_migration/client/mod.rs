//! A NATS client for one side of a migration.
//!
//! The official client would not do: it parses headers into a map, and a copy needs their bytes.
//!
//! | file | what it has |
//! |---|---|
//! | `endpoint` | the addresses and the login of a side |
//! | `handshake` | from an address to a connection that is logged in |
//! | `connection` | requests and subscriptions on one connection |
//! | `infos` | the answers of the JetStream API that a migration reads |
//! | `side` | the API of a side, over connections that come and go |

mod connection;
mod endpoint;
mod handshake;
mod infos;
mod side;

pub(crate) use connection::{Connection, Delivery, PendingReply, Subscription};
pub(crate) use endpoint::{Endpoint, Settings, read_file};
pub(crate) use handshake::is_at_least;
pub(crate) use infos::{ConsumerInfo, Sequences, SourceInfo, StoredMessage, StreamInfo};
pub(crate) use side::{REQUESTS_MAX, Side, read_answer};
