//! The status messages that a consumer sends: header blocks with a code and a text. Clients match
//! on the texts, so they are the same as nats-server's. Used on both the hot path and the control
//! path.
//!
//! At shutdown, waiting pull requests get `409 Server Shutdown`.

use crate::json::Nanos;
use std::fmt;
use trunkline_base::failures::{Failure, Outcome, Reason};
use trunkline_configuration::config::duration::GoDuration;
use trunkline_log::Sequence;

/// The part of a pull request that was not delivered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PullRemainder {
    pub messages: i64,
    pub bytes: i64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Status {
    IdleHeartbeat {
        consumer_sequence: u64,
        stream_sequence: Sequence,
        /// The reply subject of the outstanding flow control request.
        stalled: Option<Box<[u8]>>,
    },
    FlowControl,
    BadRequest(String),
    NoMessages,
    Timeout(PullRemainder),
    RequestsPending,
    PushBased,
    BatchTooLarge(i64),
    ExpiresTooLarge(Nanos),
    MaxBytesTooLarge(i64),
    TooManyWaiting,
    MessageTooLarge(PullRemainder),
    BatchCompleted(PullRemainder),
    ConsumerDeleted,
    LeadershipChange,
    ServerShutdown(PullRemainder),
    RequiredApiLevel,
    /// The request's pin ID is no longer valid. A pin marks the one client that a consumer serves
    /// at a time.
    WrongPin(PullRemainder),
    /// The request has a pin ID, but another client is pinned.
    PinMismatch,
}

impl Status {
    /// Returns the failure to report to operators. Returns `None` for a status that is not a
    /// rejection, such as those with which most pulls end normally.
    #[inline]
    pub fn failure(&self) -> Option<Failure> {
        let (name, is_expected) = match self {
            Status::IdleHeartbeat { .. }
            | Status::FlowControl
            | Status::NoMessages
            | Status::Timeout(_)
            | Status::RequestsPending
            | Status::BatchCompleted(_)
            | Status::LeadershipChange
            | Status::ServerShutdown(_) => return None,
            Status::BadRequest(_) | Status::RequiredApiLevel => ("bad_request", false),
            Status::PushBased => ("consumer_is_push_based", false),
            Status::BatchTooLarge(_) => ("max_batch", false),
            Status::ExpiresTooLarge(_) => ("max_expires", false),
            Status::MaxBytesTooLarge(_) => ("max_bytes", false),
            Status::TooManyWaiting => ("max_waiting", false),
            // A pull with a byte limit ends this way whenever the next message does not fit.
            Status::MessageTooLarge(_) => ("message_exceeds_pull", true),
            Status::ConsumerDeleted => ("consumer_deleted", true),
            Status::WrongPin(_) | Status::PinMismatch => ("wrong_pin", true),
        };

        let reason = Reason::new(Outcome::RejectedRequest, name).expected_if(is_expected);
        Some(self.failure_with_reason(reason))
    }

    #[cold]
    fn failure_with_reason(&self, reason: Reason) -> Failure {
        let header_block = self.to_string();
        let status_line = header_block.trim_start_matches("NATS/1.0 ").lines().next();
        Failure::new(reason, status_line.unwrap_or_default().to_owned())
    }
}

impl fmt::Display for Status {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("NATS/1.0 ")?;

        match self {
            Status::IdleHeartbeat {
                consumer_sequence,
                stream_sequence,
                stalled,
            } => {
                write!(
                    f,
                    "100 Idle Heartbeat\r\nNats-Last-Consumer: {consumer_sequence}\r\nNats-Last-Stream: {stream_sequence}",
                )?;
                if let Some(subject) = stalled {
                    let subject = String::from_utf8_lossy(subject);
                    write!(f, "\r\nNats-Consumer-Stalled: {subject}")?;
                }
            }
            Status::FlowControl => f.write_str("100 FlowControl Request")?,
            Status::BadRequest(reason) => write!(f, "400 Bad Request - {reason}")?,
            Status::NoMessages => f.write_str("404 No Messages")?,
            Status::Timeout(remainder) => write!(f, "408 Request Timeout{remainder}")?,
            Status::RequestsPending => f.write_str("408 Requests Pending")?,
            Status::PushBased => f.write_str("409 Consumer is push based")?,
            Status::BatchTooLarge(limit) => write!(f, "409 Exceeded MaxRequestBatch of {limit}")?,
            Status::ExpiresTooLarge(limit) => {
                let limit = GoDuration(limit.duration());
                write!(f, "409 Exceeded MaxRequestExpires of {limit}")?;
            }
            Status::MaxBytesTooLarge(limit) => {
                write!(f, "409 Exceeded MaxRequestMaxBytes of {limit}")?
            }
            Status::TooManyWaiting => f.write_str("409 Exceeded MaxWaiting")?,
            Status::MessageTooLarge(remainder) => {
                write!(f, "409 Message Size Exceeds MaxBytes{remainder}")?;
            }
            Status::BatchCompleted(remainder) => write!(f, "409 Batch Completed{remainder}")?,
            Status::ConsumerDeleted => f.write_str("409 Consumer Deleted")?,
            Status::LeadershipChange => f.write_str("409 Leadership Change")?,
            Status::ServerShutdown(remainder) => write!(f, "409 Server Shutdown{remainder}")?,
            Status::RequiredApiLevel => f.write_str("412 Required Api Level")?,
            Status::WrongPin(remainder) => write!(f, "423 Nats-Wrong-Pin-Id{remainder}")?,
            Status::PinMismatch => f.write_str("423 Nats-Pin-Id mismatch")?,
        }

        f.write_str("\r\n\r\n")
    }
}

impl fmt::Display for PullRemainder {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let PullRemainder { messages, bytes } = self;
        write!(
            f,
            "\r\nNats-Pending-Messages: {messages}\r\nNats-Pending-Bytes: {bytes}"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The expected blocks come from nats-server 2.15.1.
    #[test]
    fn blocks_are_nats_servers() {
        let remainder = PullRemainder {
            messages: 4,
            bytes: 676,
        };
        let heartbeat = Status::IdleHeartbeat {
            consumer_sequence: 6,
            stream_sequence: 7,
            stalled: None,
        };
        let rest = "\r\nNats-Pending-Messages: 4\r\nNats-Pending-Bytes: 676";
        for (status, block) in [
            (
                heartbeat,
                "100 Idle Heartbeat\r\nNats-Last-Consumer: 6\r\nNats-Last-Stream: 7",
            ),
            (
                Status::Timeout(remainder),
                &format!("408 Request Timeout{rest}"),
            ),
            (
                Status::MessageTooLarge(remainder),
                &format!("409 Message Size Exceeds MaxBytes{rest}"),
            ),
            (
                Status::BatchCompleted(remainder),
                &format!("409 Batch Completed{rest}"),
            ),
            (
                Status::ExpiresTooLarge(Nanos(60_500_000_000)),
                "409 Exceeded MaxRequestExpires of 1m0.5s",
            ),
            (
                Status::BadRequest("heartbeat value too large".to_owned()),
                "400 Bad Request - heartbeat value too large",
            ),
        ] {
            assert_eq!(status.to_string(), format!("NATS/1.0 {block}\r\n\r\n"));
        }
    }
}
