//! Messages for the *peers* of a session store: those of other JetStreams, behind leaf nodes or on
//! nats-servers. `inbound_copies` and `delivery::shared_queue_transfer` take the messages of peers.

pub(crate) mod outbound_copies;
pub(crate) mod shared_subscriptions;
