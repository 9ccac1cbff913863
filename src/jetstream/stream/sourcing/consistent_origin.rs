//! How a mirror learns that its origin has consistent reads, and must not answer the direct gets of
//! that origin. This file has both sides. *Control path.*
//!
//! The first two ways use the subjects of the mirror's consumer, so they reach other accounts.
//!
//! - A mirror that would answer says so when it asks for a consumer. Such an origin refuses that,
//!   and the mirror asks again without saying it. So the mirror knows before it has caught up.
//! - The setting may change while the consumer lasts. So such an origin also sends a *notice* to
//!   its mirrors about once a second, and a last one when the setting ends. nats-server and earlier
//!   releases take a notice for a heartbeat.
//! - A stream that was deleted and made again has no consumer for the mirrors of its predecessor.
//!   So such an origin announces itself once, on a subject that answering mirrors listen to.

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

/// How far an origin is with its notices.
#[derive(Debug)]
pub(in crate::stream) struct Notices {
    is_consistent: bool,
    due_at: Now,
    /// The name of the last consumer that this pass has looked at.
    after: String,
}

/// The header of a mirror that would answer direct gets.
pub(super) const ANSWERS_GETS: &str = "Trunkline-Answers-Gets";
const REFUSAL: &str = "the stream has consistent reads, so no mirror may answer its direct gets";

const BEGINS: &[u8] = b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: true\r\n\r\n";
const ENDS: &[u8] = b"NATS/1.0 100 Consistent Reads\r\nTrunkline-In-Force: false\r\n\r\n";

/// Notices have no timer: the heartbeats of a mirror's consumer run its stream this often.
const NOTICE_EVERY: Duration = Duration::from_secs(1);
const CONSUMERS_A_SLICE: usize = 256;

/// The origin's refusal of a request for a consumer, if that has the header [`ANSWERS_GETS`].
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
    /// Does one slice of telling the mirrors of a stream that leads. `state` is `None` while it has
    /// nothing to tell.
    pub(in crate::stream) fn run(state: &mut Option<Box<Notices>>, origin: &mut Core) -> Rest {
        let is_consistent = origin.has_consistent_reads;
        let now = origin.time.now;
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
            if count == CONSUMERS_A_SLICE {
                own.after = name.to_owned();
                return Rest::More;
            }
        }
        own.due_at = now.after(NOTICE_EVERY);
        state.take_if(|_| !is_consistent);
        Rest::Idle
    }
}

/// A consumer that a user has made for a feed does not say which kind of stream it feeds.
fn may_feed_a_mirror(config: &ConsumerConfig) -> bool {
    let is_of_user = config.is_worker() && config.ack_policy == AckPolicy::FlowControl;
    !config.deliver_subject.is_empty()
        && (is_of_user || config.metadata.contains_key("_nats.mirror.stream"))
}

impl Sourcing {
    /// Takes what a feed has got without a reply subject, if that is a notice.
    pub(super) fn take_notice(&mut self, stream: &Core, id: FeedId, block: &[u8]) -> bool {
        let is_notice = block == BEGINS || block == ENDS;
        if is_notice {
            self.feed(id).has_consistent_origin = block == BEGINS;
            self.review_direct_gets(stream);
        }
        is_notice
    }
}
