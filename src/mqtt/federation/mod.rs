//! Outbound messages to a session store's *peers*: the stores of other JetStreams, behind leaf
//! nodes or on nats-servers. `inbound_copies` and `delivery::shared_queue_transfer` handle inbound
//! messages.

pub(crate) mod outbound_copies;
pub(crate) mod shared_subscriptions;
