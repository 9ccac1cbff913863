//! How a mirror learns that its origin (the stream that it copies) has consistent reads, in which
//! case the mirror must not serve the origin's direct gets. This file implements both sides.
//! *Control path.*
//!
//! There are three mechanisms. The first two use the subjects of the mirror's consumer, so they
//! work across accounts.
//!
//! - A mirror that would serve gets says so in its request for a consumer. A consistent origin
//!   rejects that, and the mirror retries without the header. The mirror thus learns of the setting
//!   before it has caught up and could start serving gets.
//! - The setting may change while the consumer exists. A consistent origin therefore also sends a
//!   *notice* to its mirrors about once per second, and a final one when the setting is turned off.
//!   nats-server and earlier releases treat a notice as a heartbeat.
//! - A stream that was deleted and recreated has no consumers for its predecessor's mirrors. A
//!   consistent origin therefore announces itself once, on a subject to which serving mirrors
//!   subscribe.

use super::Sourcing;
use crate::consumer::config::{AckPolicy, ConsumerConfig};
use crate::errors::{ApiError, CONSUMER_CREATE};
use crate::stream::SliceStatus;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use crate::stream::headers::header_value;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::clock::MonoTime;

/// An origin's progress in sending notices.
#[derive(Debug)]
pub(in crate::stream) struct NoticeSender {
    is_consistent: bool,
    due_at: MonoTime,
    /// The name of the last consumer visited in this pass.
    last_visited: String,
}

/// The header with which a mirror says that it would serve direct gets.
pub(super) const SERVES_GETS_HEADER: &str = "Trunkline-Answers-Gets";
const REJECTION_TEXT: &str =
    "the stream has consistent reads, so no mirror may answer its direct gets";

const ENABLED_NOTICE: &[u8] = b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: true\r\n\r\n";
const DISABLED_NOTICE: &[u8] =
    b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: false\r\n\r\n";

/// The interval between notices. They have no timer, because the heartbeats of a mirror's consumer
/// already run the stream this often.
const NOTICE_INTERVAL: Duration = Duration::from_secs(1);
const CONSUMERS_PER_SLICE: usize = 256;

/// Returns the origin's rejection of a consumer request, if it has the [`SERVES_GETS_HEADER`]
/// header.
pub(in crate::stream) fn reject_serving_mirror(header_block: &[u8]) -> Option<ApiError> {
    header_value(header_block, SERVES_GETS_HEADER).map(|_| CONSUMER_CREATE.with(REJECTION_TEXT))
}

pub(super) fn announcement_subject(origin: &str) -> String {
    format!("$JS.M.{origin}.consistent")
}

pub(super) fn is_mirror_rejection(error: &ApiError) -> bool {
    error.err_code == CONSUMER_CREATE.err_code && error.description == REJECTION_TEXT
}

impl NoticeSender {
    /// Does one slice (a bounded amount) of notifying the origin's mirrors. `sender_slot` is `None`
    /// while there is nothing to send.
    pub(in crate::stream) fn run(
        sender_slot: &mut Option<Box<NoticeSender>>,
        origin: &mut Core,
    ) -> SliceStatus {
        let is_consistent = origin.has_consistent_reads;
        let now = origin.time.now;

        // Start over if the setting has changed.
        sender_slot.take_if(|sender| sender.is_consistent != is_consistent);
        let sender = sender_slot.get_or_insert_with(|| {
            if is_consistent {
                let subject = announcement_subject(&origin.config.name);
                origin
                    .replies
                    .write_unordered(subject.as_bytes(), b"", |_| ());
            }
            Box::new(NoticeSender {
                is_consistent,
                due_at: now,
                last_visited: String::new(),
            })
        });
        if sender.due_at > now {
            return SliceStatus::Idle;
        }

        let notice = if is_consistent {
            ENABLED_NOTICE
        } else {
            DISABLED_NOTICE
        };
        let resume_after = std::mem::take(&mut sender.last_visited);
        for (count, name) in (1..).zip(origin.consumers.names_after(&resume_after)) {
            origin.log.meter.count(cost::LOOKUP);
            if let Some(consumer) = origin.consumers.get(name)
                && may_feed_a_mirror(consumer.config())
            {
                let subject = consumer.config().deliver_subject.as_bytes();
                origin.replies.write_unordered(subject, notice, |_| ());
            }
            if count == CONSUMERS_PER_SLICE {
                sender.last_visited = name.to_owned();
                return SliceStatus::More;
            }
        }

        sender.due_at = now.after(NOTICE_INTERVAL);
        // The notice that the setting is off is sent only once.
        if !is_consistent {
            *sender_slot = None;
        }
        SliceStatus::Idle
    }
}

/// Whether a consumer may feed a mirror. A consumer that a user created for copying does not reveal
/// whether it feeds a mirror or a source, so it counts too.
fn may_feed_a_mirror(config: &ConsumerConfig) -> bool {
    let is_user_created = config.serves_clients() && config.ack_policy == AckPolicy::FlowControl;
    !config.deliver_subject.is_empty()
        && (is_user_created || config.metadata.contains_key("_nats.mirror.stream"))
}

impl Sourcing {
    /// Handles a feed message without a reply subject. Returns whether it was a notice.
    pub(super) fn handle_notice(&mut self, stream: &Core, id: FeedId, header_block: &[u8]) -> bool {
        let is_notice = header_block == ENABLED_NOTICE || header_block == DISABLED_NOTICE;
        if is_notice {
            self.feed(id).has_consistent_origin = header_block == ENABLED_NOTICE;
            self.update_direct_gets(stream);
        }
        is_notice
    }
}
