//! What only the adapter knows of clients and subscriptions, for the monitor.

/// Totals since the adapter has begun to serve here.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub clients: u64,
    /// Without durables that are offline.
    pub subscriptions: u64,
    pub in_msgs: u64,
    pub in_bytes: u64,
    pub out_msgs: u64,
    pub out_bytes: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ClientReport {
    pub id: String,
    pub heartbeat_inbox: String,
    pub subscriptions: Vec<SubscriptionReport>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SubscriptionReport {
    pub channel: String,
    pub consumer: String,
    pub inbox: String,
    pub ack_inbox: String,
    /// Each of these two may be empty.
    pub durable: String,
    pub group: String,
    pub max_in_flight: u32,
    /// In seconds.
    pub ack_wait: u32,
    /// 0 if it has got nothing from this adapter.
    pub last_sent: u64,
    pub pending: u32,
}
