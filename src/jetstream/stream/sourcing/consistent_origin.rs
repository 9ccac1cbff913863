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
use crate::stream::Rest;
use crate::stream::core::Core;
use crate::stream::effects::FeedId;
use std::time::Duration;
use trunkline_base::budget::price;
use trunkline_base::clock::Now;
use trunkline_protocols::protocol::headers;

/// An origin's progress in sending notices.
#[derive(Debug)]
pub(in crate::stream) struct Notices {
    is_consistent: bool,
    due_at: Now,
    /// The name of the last consumer visited in this pass.
    after: String,
}

/// The header with which a mirror says that it would serve direct gets.
pub(super) const ANSWERS_GETS: &str = "Trunkline-Answers-Gets";
const REFUSAL: &str = "the stream has consistent reads, so no mirror may answer its direct gets";

const BEGINS: &[u8] = b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: true\r\n\r\n";
const ENDS: &[u8] = b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: false\r\n\r\n";

/// The interval between notices. They have no timer, because the heartbeats of a mirror's consumer
/// already run the stream this often.
const NOTICE_EVERY: Duration = Duration::from_secs(1);
const CONSUMERS_PER_SLICE: usize = 256;

/// Returns the origin's rejection of a consumer request, if it has the [`ANSWERS_GETS`] header.
pub(in crate::stream) fn refusal_of_mirror(block: &[u8]) -> Option<ApiError> {
    let answers = headers::iter(block).any(|(name, _)| name == ANSWERS_GETS.as_bytes());
    answers.then(|| CONSUMER_CREATE.with(REFUSAL))
}

pub(super) fn announcement_of(origin: &str) -> String {
    format!("$JS.M.{origin}.consistent")
}

pub(super) fn is_refusal_of_mirror(error: &ApiError) -> bool {
    error.err_code == CONSUMER_CREATE.err_code && error.description == REFUSAL
}

impl Notices {
    /// Does one slice (a bounded amount) of notifying the origin's mirrors. `sender_slot` is `None`
    /// while there is nothing to send.
    pub(in crate::stream) fn run(state: &mut Option<Box<Notices>>, origin: &mut Core) -> Rest {
        let is_consistent = origin.has_consistent_reads;
        let now = origin.time.now;
        // Start over if the setting has changed.
        state.take_if(|own| own.is_consistent != is_consistent);
        let own = state.get_or_insert_with(|| {
            if is_consistent {
                let to = announcement_of(&origin.config.name);
                origin.replies.write_early(to.as_bytes(), b"", |_| ());
            }
            Box::new(Notices {
                is_consistent,
                due_at: now,
                after: String::new(),
            })
        });
        if own.due_at > now {
            return Rest::Idle;
        }
        let notice = if is_consistent { BEGINS } else { ENDS };
        let after = std::mem::take(&mut own.after);
        for (count, name) in (1..).zip(origin.consumers.names_after(&after)) {
            origin.log.meter.count(price::LOOK_UP);
            let config = origin.consumers.get(name).map(|it| it.config());
            if let Some(config) = config.filter(|it| may_feed_a_mirror(it)) {
                let to = config.deliver_subject.as_bytes();
                origin.replies.write_early(to, notice, |_| ());
            }
            if count == CONSUMERS_PER_SLICE {
                own.after = name.to_owned();
                return Rest::More;
            }
        }
        own.due_at = now.after(NOTICE_EVERY);
        // The notice that the setting is off is sent only once.
        state.take_if(|_| !is_consistent);
        Rest::Idle
    }
}

/// Whether a consumer may feed a mirror. A consumer that a user created for copying does not reveal
/// whether it feeds a mirror or a source, so it counts too.
fn may_feed_a_mirror(config: &ConsumerConfig) -> bool {
    let is_of_user = config.is_worker() && config.ack_policy == AckPolicy::FlowControl;
    !config.deliver_subject.is_empty()
        && (is_of_user || config.metadata.contains_key("_nats.mirror.stream"))
}

impl Sourcing {
    /// Handles a feed message without a reply subject. Returns whether it was a notice.
    pub(super) fn handle_notice(&mut self, stream: &Core, id: FeedId, block: &[u8]) -> bool {
        let is_notice = block == BEGINS || block == ENDS;
        if is_notice {
            self.feed(id).has_consistent_origin = block == BEGINS;
            self.review_direct_gets(stream);
        }
        is_notice
    }
}
