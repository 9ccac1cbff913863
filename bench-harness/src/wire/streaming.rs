//! The NATS Streaming messages that the generator needs. They are payloads of NATS messages, so
//! they need no protocol client of their own. An empty `error` means success.

use prost::Message;

/// The subject of a [`Connect`], with the default cluster id.
pub(crate) const DISCOVER: &str = "_STAN.discover.test-cluster";
/// The value of [`Subscribe::start`] that starts at the first message.
pub(crate) const FROM_FIRST: i32 = 4;

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Connect {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(string, tag = "2")]
    pub(crate) heartbeat_inbox: String,
    #[prost(int32, tag = "3")]
    pub(crate) protocol: i32,
    #[prost(bytes, tag = "4")]
    pub(crate) connection: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Connected {
    #[prost(string, tag = "1")]
    pub(crate) publish_prefix: String,
    #[prost(string, tag = "2")]
    pub(crate) subscribe_subject: String,
    #[prost(string, tag = "5")]
    pub(crate) error: String,
    #[prost(string, tag = "6")]
    pub(crate) close_subscription_subject: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Publish {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(string, tag = "2")]
    pub(crate) guid: String,
    #[prost(string, tag = "3")]
    pub(crate) channel: String,
    #[prost(bytes, tag = "5")]
    pub(crate) data: Vec<u8>,
    #[prost(bytes, tag = "6")]
    pub(crate) connection: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct PublishAck {
    #[prost(string, tag = "1")]
    pub(crate) guid: String,
    #[prost(string, tag = "2")]
    pub(crate) error: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Subscribe {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(string, tag = "2")]
    pub(crate) channel: String,
    #[prost(string, tag = "4")]
    pub(crate) inbox: String,
    #[prost(int32, tag = "5")]
    pub(crate) window: i32,
    #[prost(int32, tag = "6")]
    pub(crate) ack_wait_s: i32,
    #[prost(string, tag = "7")]
    pub(crate) durable: String,
    #[prost(int32, tag = "10")]
    pub(crate) start: i32,
}

/// The response to a subscribe request, and also to a [`Close`].
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Subscribed {
    #[prost(string, tag = "2")]
    pub(crate) ack_inbox: String,
    #[prost(string, tag = "3")]
    pub(crate) error: String,
}

/// Closes a subscription, but keeps its durable state on the server.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct Close {
    #[prost(string, tag = "1")]
    pub(crate) client: String,
    #[prost(string, tag = "2")]
    pub(crate) channel: String,
    #[prost(string, tag = "3")]
    pub(crate) ack_inbox: String,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Delivery {
    #[prost(uint64, tag = "1")]
    pub(crate) sequence: u64,
    #[prost(bytes, tag = "4")]
    pub(crate) data: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Ack {
    #[prost(string, tag = "1")]
    pub(crate) channel: String,
    #[prost(uint64, tag = "2")]
    pub(crate) sequence: u64,
}
