//! Messages for the *peers* of a session store: those of other JetStreams, behind leaf nodes or on
//! nats-servers. `inbound_copies` and `delivery::handover` take the messages of peers.

pub(crate) mod announcements;
pub(crate) mod outbound_copies;
