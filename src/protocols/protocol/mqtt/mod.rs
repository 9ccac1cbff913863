//! The wire format of MQTT 3.1.1 and 5.0.
//!
//! | file | contents |
//! |---|---|
//! | `packet` | parses client packets |
//! | `properties` | parses and encodes MQTT 5 properties |
//! | `write` | encodes server packets, except `PUBLISH` |
//! | `topic` | converts between topics or filters and subjects |
//! | `envelope` | MQTT message metadata, encoded as NATS headers |
//! | `copies` | whether the stores of other JetStreams get a copy of a message |
//! | `delivery` | encodes a NATS message as `PUBLISH` |
//! | `window` | a connection's queued and unacknowledged deliveries |
//! | `sparkplug` | Sparkplug B birth and death messages |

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

/// An MQTT 5 reason code. Codes from 0x80 up indicate failure.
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

/// An error that closes the connection: a reason code, and a text for the client and the log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MqttError(pub Reason, pub &'static str);

/// The packets that acknowledge a `PUBLISH`, by their first byte.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ack {
    Puback = 0x40,
    Pubrec = 0x50,
    Pubrel = 0x62,
    Pubcomp = 0x70,
}

/// The subscription options byte of `SUBSCRIBE`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SubscriptionOptions(pub u8);

impl SubscriptionOptions {
    /// The options that a Mosquitto bridge gets implicitly: No Local and Retain As Published.
    pub const BRIDGE_DEFAULTS: u8 = 0b1100;
    /// A bit that the standard reserves and the server uses internally. If it is set, the session
    /// store queues QoS 1 and 2 messages for the subscription, even if its session is clean or its
    /// QoS is 0.
    pub const QUEUED: u8 = 0x80;

    pub fn requests_queue(self) -> bool {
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
    ///
    /// Bits 4 and 5 are Retain Handling: 0 means always, 1 only for a new subscription, and 2
    /// never.
    pub fn wants_retained(self, is_new: bool) -> bool {
        self.0 >> 4 == 0 || self.0 >> 4 == 1 && is_new
    }

    /// Keeps only the options that affect deliveries, and caps the QoS at `qos_max`.
    pub fn granted(self, qos_max: u8) -> SubscriptionOptions {
        SubscriptionOptions(self.0 & 0b1100 | self.qos().min(qos_max))
    }
}

#[cfg(test)]
mod tests;
