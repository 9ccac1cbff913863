//! Outbound messages to a session store's *peers*: the stores of other JetStreams, behind leaf
//! nodes or on nats-servers. `inbound_copies` and `delivery::shared_queue_transfer` handle inbound
//! messages.
//!
//! While a link is up, a QoS 1 or 2 message reaches the sessions on both sides, with the exceptions
//! in docs/building/mqtt.md. In detail:
//!
//! - If the link denies `$MQTT.>`, the other side's messages reach connected devices, but are not
//!   queued or retained. A server logs a warning when it receives a QoS 1 or 2 message over such a
//!   link.
//! - If it denies `$MQTT.msgs.>` but not `$MQTT.TL.>`, persistent sessions and shared subscriptions
//!   with a queue miss the other side's messages even while connected.
//! - A server takes up to a second to detect a JetStream that has appeared behind a link. From then
//!   on, all of its QoS 1 and 2 messages go through its stream.
//! - It does not detect a JetStream that imports only part of `$MQTT.msgs.>` from the account.
//!   Offline devices there miss the messages that no session on this side subscribes to.
//! - If a server on the way has a lower `max_payload` than the publisher's, a message within 15
//!   bytes of it has no space for the header `Nmqtt-Copy`. Persistent sessions and shared
//!   subscriptions with a queue then miss a message that the other side has imported for them. If
//!   both sides are clusters without a JetStream domain, they instead receive the other side's own
//!   messages twice.

pub(crate) mod outbound_copies;
pub(crate) mod shared_subscriptions;
