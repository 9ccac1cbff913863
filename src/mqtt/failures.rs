//! The rejections and drops of a session store, as failures reported to the monitor. *Control
//! path.*
//!
//! A rejected connection is not counted here, but by the shard that accepted it.

use trunkline_base::failures::{Failure, Outcome, Reason};

#[derive(Clone, Copy, Debug)]
pub enum StoreFailure {
    NoCapacity,
    TooLarge,
    InvalidTopic,
    InvalidFilter,
    NoCapacityForFilter,
    NoCapacityForCopy,
    QueueFull,
    MemberLeft,
    SessionEnded,
    Expired,
    Unacknowledged,
}

impl StoreFailure {
    /// Builds the failure for a message or a filter. `subject` is empty if it is not available.
    #[cold]
    pub fn to_failure(self, subject: &[u8]) -> Failure {
        use Outcome::{Dropped, RejectedPublish, RejectedSubscription, Resent};
        let (outcome, name, text) = match self {
            Self::NoCapacity => (
                RejectedPublish,
                "mqtt_no_room",
                "the disk, the account or the index is full",
            ),
            Self::TooLarge => (
                RejectedPublish,
                "max_payload",
                "the headers for MQTT exceed max_payload",
            ),
            Self::InvalidTopic => (
                RejectedPublish,
                "invalid_subject",
                "the MQTT topic is not valid",
            ),
            Self::InvalidFilter => (
                RejectedSubscription,
                "invalid_subject",
                "invalid topic filter",
            ),
            Self::NoCapacityForFilter => (
                RejectedSubscription,
                "mqtt_no_room",
                "the MQTT session is out of space",
            ),
            Self::NoCapacityForCopy => (
                Dropped,
                "mqtt_no_room",
                "there is no space for MQTT messages from another server",
            ),
            Self::QueueFull => (
                Dropped,
                "max_session_bytes",
                "the queue of an MQTT session exceeds max_session_bytes",
            ),
            Self::MemberLeft => (
                Dropped,
                "mqtt_member_left",
                "a clean member of an MQTT shared subscription left without acknowledging them",
            ),
            Self::SessionEnded => (
                Dropped,
                "mqtt_session_ended",
                "their MQTT session or shared subscription has ended",
            ),
            Self::Unacknowledged => (
                Resent,
                "mqtt_ack_wait",
                "an MQTT device did not acknowledge them within ack_wait",
            ),
            Self::Expired => (
                Dropped,
                "mqtt_message_expired",
                "they expired in the queue of an MQTT session",
            ),
        };
        // These are expected, because clients choose when their sessions and messages expire.
        let is_expected = matches!(self, Self::SessionEnded | Self::Expired);
        let reason = Reason::new(outcome, name).expected_if(is_expected);
        Failure::new(reason, text).with_message(subject, b"")
    }
}
