//! Types for moving a session to another shard: which session, and why a move may fail. *Per move.*

use std::fmt;
use trunkline_base::ids::ClientNumber;
use trunkline_base::limits::{MOVED_LINK_SUBSCRIPTIONS_MAX, MOVED_SUBSCRIPTIONS_MAX};

/// A connection, by the number that monitoring shows. Routes are numbered separately.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveTarget {
    /// A client, a leaf node or a gateway, by its `cid`.
    Connection(ClientNumber),
    /// A route, by its `rid`.
    Route(ClientNumber),
}

impl From<ClientNumber> for MoveTarget {
    fn from(number: ClientNumber) -> MoveTarget {
        MoveTarget::Connection(number)
    }
}

/// Why a connection cannot move to another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MoveError {
    NoSuchClient,
    NoSuchShard,
    AlreadyThere,
    /// The client has not logged in, or its password is being verified.
    NotLoggedIn,
    TooManySubscriptions,
    LinkTooLarge,
    /// An MQTT client's in-flight window and its session store requests are bound to its shard.
    Mqtt,
    /// The server is about to stop.
    Stopping,
    /// The connection can move once it has finished some work.
    Busy,
}

impl fmt::Display for MoveError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            MoveError::NoSuchClient => f.write_str("no such client id"),
            MoveError::NoSuchShard => f.write_str("no such shard"),
            MoveError::AlreadyThere => f.write_str("client is on this shard already"),
            MoveError::NotLoggedIn => f.write_str("client has not logged in"),
            MoveError::TooManySubscriptions => write!(
                f,
                "client has more than {MOVED_SUBSCRIPTIONS_MAX} subscriptions"
            ),
            MoveError::LinkTooLarge => write!(
                f,
                "the other server has more than {MOVED_LINK_SUBSCRIPTIONS_MAX} subscriptions on this connection"
            ),
            MoveError::Mqtt => f.write_str("client speaks MQTT"),
            MoveError::Stopping => f.write_str("server is stopping"),
            MoveError::Busy => f.write_str(
                "client is busy: it is paused, does not read, has a subscription that ends by itself, \
                 or is moving already",
            ),
        }
    }
}
