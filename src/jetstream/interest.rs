//! The subscriptions that the parts of JetStream (hosts, frontends and coordinators) ask their
//! shard to add or remove.

/// Identifies a subscription. An id is never reused for another pattern or purpose.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct InterestId(pub u64);

/// Adds or removes a subscription.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InterestChange {
    Add {
        id: InterestId,
        pattern: Box<str>,
    },
    /// Subscribes in a queue group shared with the other servers.
    AddShared {
        id: InterestId,
        pattern: Box<str>,
    },
    /// Subscribes to a consumer's deliveries, which carry the subjects under which they are stored,
    /// rather than the deliver subject.
    AddForDeliveries {
        id: InterestId,
        pattern: Box<str>,
    },
    /// Subscribes in the system account.
    AddInSystem {
        id: InterestId,
        pattern: Box<str>,
    },
    Remove {
        id: InterestId,
    },
}
