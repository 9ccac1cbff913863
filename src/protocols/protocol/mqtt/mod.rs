//! MQTT 3.1.1 and 5.0 on the wire.
//!
//! | file | what |
//! |---|---|
//! | `packet` | reads the packets of a client |
//! | `properties` | reads and writes the properties of version 5 |
//! | `write` | writes the packets of the server, except `PUBLISH` |
//! | `topic` | topics and filters as subjects, and back |
//! | `envelope` | what a message has beside its topic and payload, as NATS headers |
//! | `copies` | whether the stores of other JetStreams get a copy of a message |
//! | `delivery` | writes a NATS message as `PUBLISH` |
//! | `window` | the deliveries of one connection that wait, or await their acknowledgement |
//! | `sparkplug` | the births and deaths of Sparkplug B |

pub mod copies;
pub mod delivery;
pub mod envelope;
pub mod packet;
pub mod properties;
pub mod sparkplug;
pub mod topic;
pub mod window;
pub mod write;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Version {
    V311,
    V5,
}

/// A reason code of version 5. From 0x80 on, it tells of a failure.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Reason(pub u8);

impl Reason {
    pub const SUCCESS: Reason = Reason(0);
    pub const NO_SUBSCRIPTION: Reason = Reason(0x11);
    pub const CONTINUE_AUTHENTICATION: Reason = Reason(0x18);
    pub const UNSPECIFIED: Reason = Reason(0x80);
    pub const MALFORMED: Reason = Reason(0x81);
    pub const PROTOCOL_ERROR: Reason = Reason(0x82);
    pub const UNSUPPORTED_VERSION: Reason = Reason(0x84);
    pub const INVALID_CLIENT_ID: Reason = Reason(0x85);
    pub const BAD_CREDENTIALS: Reason = Reason(0x86);
    pub const NOT_AUTHORIZED: Reason = Reason(0x87);
    pub const UNAVAILABLE: Reason = Reason(0x88);
    pub const BUSY: Reason = Reason(0x89);
    pub const SHUTTING_DOWN: Reason = Reason(0x8b);
    pub const BAD_AUTHENTICATION_METHOD: Reason = Reason(0x8c);
    pub const KEEP_ALIVE_TIMEOUT: Reason = Reason(0x8d);
    pub const TAKEN_OVER: Reason = Reason(0x8e);
    pub const INVALID_FILTER: Reason = Reason(0x8f);
    pub const INVALID_TOPIC: Reason = Reason(0x90);
    pub const ID_NOT_FOUND: Reason = Reason(0x92);
    pub const RECEIVE_MAXIMUM_EXCEEDED: Reason = Reason(0x93);
    pub const INVALID_ALIAS: Reason = Reason(0x94);
    pub const TOO_LARGE: Reason = Reason(0x95);
    pub const QUOTA_EXCEEDED: Reason = Reason(0x97);
    pub const ADMINISTRATIVE_ACTION: Reason = Reason(0x98);
    pub const UNSUPPORTED_QOS: Reason = Reason(0x9b);
    pub const USE_ANOTHER_SERVER: Reason = Reason(0x9c);
    pub const MAXIMUM_CONNECT_TIME: Reason = Reason(0xa0);

    pub fn is_failure(self) -> bool {
        self.0 >= 0x80
    }
}

/// Why a connection must end: the code for the client, and the text for it and for the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fault(pub Reason, pub &'static str);

/// The packets that acknowledge a `PUBLISH`, by their first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    Puback = 0x40,
    Pubrec = 0x50,
    Pubrel = 0x62,
    Pubcomp = 0x70,
}

/// The options of a subscription, as the byte in `SUBSCRIBE` has them.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionOptions(pub u8);

impl SubscriptionOptions {
    /// What a bridge of Mosquitto gets without asking.
    pub const OF_BRIDGE: u8 = 0b1100;
    /// The server's own bit, which the standard reserves. The session store queues the messages of
    /// QoS 1 and 2 for the subscription, although its session is clean or its QoS is 0.
    pub const QUEUED: u8 = 0x80;

    pub fn asks_for_queue(self) -> bool {
        self.0 & Self::QUEUED != 0
    }

    pub fn qos(self) -> u8 {
        self.0 & 3
    }

    pub fn is_no_local(self) -> bool {
        self.0 & 4 != 0
    }

    pub fn keeps_retain(self) -> bool {
        self.0 & 8 != 0
    }

    /// Whether the subscription gets the retained messages now.
    pub fn wants_retained(self, is_new: bool) -> bool {
        self.0 >> 4 == 0 || self.0 >> 4 == 1 && is_new
    }

    /// The options that concern deliveries, with this QoS at most.
    pub fn granted(self, qos_max: u8) -> SubscriptionOptions {
        SubscriptionOptions(self.0 & 0b1100 | self.qos().min(qos_max))
    }
}

#[cfg(test)]
mod tests;
