//! The messages of NATS Streaming: protobuf in the payloads of NATS messages. Fields that no
//! application uses are omitted. An empty `error` means success. *Hot path* of NATS Streaming
//! clients.

pub use prost::Message;

#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConnectRequest {
    #[prost(string, tag = "1")]
    pub client_id: String,
    #[prost(string, tag = "2")]
    pub heartbeat_inbox: String,
    #[prost(int32, tag = "3")]
    pub protocol: i32,
    /// Empty in protocol 0.
    #[prost(bytes, tag = "4")]
    pub connection_id: Vec<u8>,
    #[prost(int32, tag = "5")]
    pub ping_interval: i32,
    #[prost(int32, tag = "6")]
    pub ping_max_out: i32,
}

/// The response to a connect request, which names the subjects for all further requests.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct ConnectResponse {
    #[prost(string, tag = "1")]
    pub publish_prefix: String,
    #[prost(string, tag = "2")]
    pub subscribe_subject: String,
    #[prost(string, tag = "3")]
    pub unsubscribe_subject: String,
    #[prost(string, tag = "4")]
    pub close_subject: String,
    #[prost(string, tag = "5")]
    pub error: String,
    #[prost(string, tag = "6")]
    pub close_subscription_subject: String,
    #[prost(string, tag = "7")]
    pub ping_subject: String,
    #[prost(int32, tag = "8")]
    pub ping_interval: i32,
    #[prost(int32, tag = "9")]
    pub ping_max_out: i32,
    #[prost(int32, tag = "10")]
    pub protocol: i32,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ping {
    #[prost(bytes, tag = "1")]
    pub connection_id: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct CloseRequest {
    #[prost(string, tag = "1")]
    pub client_id: String,
}

/// The response to a [`Ping`] or a [`CloseRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Outcome {
    #[prost(string, tag = "1")]
    pub error: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Publish {
    #[prost(string, tag = "1")]
    pub client_id: String,
    #[prost(string, tag = "2")]
    pub guid: String,
    #[prost(string, tag = "3")]
    pub channel: String,
    #[prost(string, tag = "4")]
    pub reply: String,
    #[prost(bytes, tag = "5")]
    pub data: Vec<u8>,
    #[prost(bytes, tag = "6")]
    pub connection_id: Vec<u8>,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct PublishAck {
    #[prost(string, tag = "1")]
    pub guid: String,
    #[prost(string, tag = "2")]
    pub error: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubscriptionRequest {
    #[prost(string, tag = "1")]
    pub client_id: String,
    #[prost(string, tag = "2")]
    pub channel: String,
    #[prost(string, tag = "3")]
    pub group: String,
    #[prost(string, tag = "4")]
    pub inbox: String,
    #[prost(int32, tag = "5")]
    pub max_in_flight: i32,
    /// In seconds.
    #[prost(int32, tag = "6")]
    pub ack_wait: i32,
    #[prost(string, tag = "7")]
    pub durable: String,
    /// One of [`start`].
    #[prost(int32, tag = "10")]
    pub start_position: i32,
    #[prost(uint64, tag = "11")]
    pub start_sequence: u64,
    /// Nanoseconds before now.
    #[prost(int64, tag = "12")]
    pub start_time_delta: i64,
}

/// The response to a `SubscriptionRequest` or an [`UnsubscribeRequest`].
#[derive(Clone, PartialEq, Eq, Message)]
pub struct SubscriptionResponse {
    #[prost(string, tag = "2")]
    pub ack_inbox: String,
    #[prost(string, tag = "3")]
    pub error: String,
}

/// A request to unsubscribe, or to close a subscription.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct UnsubscribeRequest {
    #[prost(string, tag = "1")]
    pub client_id: String,
    #[prost(string, tag = "2")]
    pub channel: String,
    /// Identifies the subscription, by either its ack inbox or its delivery inbox.
    #[prost(string, tag = "3")]
    pub inbox: String,
}

#[derive(Clone, PartialEq, Eq, Message)]
pub struct Delivery {
    #[prost(uint64, tag = "1")]
    pub sequence: u64,
    #[prost(string, tag = "2")]
    pub channel: String,
    #[prost(string, tag = "3")]
    pub reply: String,
    #[prost(bytes, tag = "4")]
    pub data: Vec<u8>,
    /// Nanoseconds since the Unix epoch.
    #[prost(int64, tag = "5")]
    pub timestamp: i64,
    #[prost(bool, tag = "6")]
    pub is_redelivered: bool,
    #[prost(uint32, tag = "7")]
    pub redelivery_count: u32,
}

/// The ack of a delivery. Field 1, the channel, is omitted because the ack inbox implies it.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ack {
    #[prost(uint64, tag = "2")]
    pub sequence: u64,
}

/// The start positions of a subscription.
pub mod start {
    pub const NEW_ONLY: i32 = 0;
    pub const LAST_RECEIVED: i32 = 1;
    pub const TIME_DELTA: i32 = 2;
    pub const SEQUENCE: i32 = 3;
    pub const FIRST: i32 = 4;
}
