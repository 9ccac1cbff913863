//! Why a session cannot move to another shard. *Per move.*

use std::fmt;
use trunkline_base::limits::MOVED_SUBSCRIPTIONS_MAX;

/// Why a connection does not move to another shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Immovable {
    NoSuchClient,
    NoSuchShard,
    AlreadyThere,
    /// The client has not logged in, or its password is being compared.
    NotLoggedIn,
    TooManySubscriptions,
    /// Its messages name it by shard and slot. One that is handed on within a queue group would not
    /// know it on another shard, and reach it.
    WithoutEcho,
    /// Its window, and its requests to the session store, are bound to its shard.
    Mqtt,
    /// The server is about to stop.
    Stopping,
    /// It can move as soon as it has finished something.
    Busy,
}

impl fmt::Display for Immovable {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Immovable::NoSuchClient => f.write_str("no such client id"),
            Immovable::NoSuchShard => f.write_str("no such shard"),
            Immovable::AlreadyThere => f.write_str("client is on this shard already"),
            Immovable::NotLoggedIn => f.write_str("client has not logged in"),
            Immovable::TooManySubscriptions => write!(
                f,
                "client has more than {MOVED_SUBSCRIPTIONS_MAX} subscriptions"
            ),
            Immovable::WithoutEcho => f.write_str("client has turned echo off"),
            Immovable::Mqtt => f.write_str("client speaks MQTT"),
Immovable::Stopping => f.write_str("server is stopping"),
            Immovable::Busy => f.write_str(
                "client is busy: it is paused, does not read, has a subscription that ends by itself, \
                 or is moving already",
            ),
        }
    }
}
