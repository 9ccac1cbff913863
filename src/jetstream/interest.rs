//! The subscriptions that hosts, fronts and coordinators ask their shard for.

/// Names a subscription. It is never used for another pattern or purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InterestId(pub u64);

/// A subscription to begin or to end.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterestChange {
    Add {
        id: InterestId,
        pattern: Box<str>,
    },
    /// In a queue group with those of the other servers.
    AddShared {
        id: InterestId,
        pattern: Box<str>,
    },
    /// For the deliveries of a consumer, which it gets under the subjects that they are stored
    /// with.
    AddForDeliveries {
        id: InterestId,
        pattern: Box<str>,
    },
    /// In the system account.
    AddInSystem {
        id: InterestId,
        pattern: Box<str>,
    },
    Remove {
        id: InterestId,
    },
}
