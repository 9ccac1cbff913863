//! The interface through which a stream and its host (which runs it on a shard) drive the feeds. A
//! feed copies messages from one origin, the upstream stream of a mirror or source. *Hot path* of
//! mirrors and sources.

use super::Sourcing;
use super::positions::Positions;
use crate::consumer::Moment;
use crate::stream::effects::FeedId;
use crate::stream::intake::Intake;
use crate::stream::{Publication, Quota, Rest, Role};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::clock::Now;
use trunkline_log::SavedState;

/// A stream's feeds, together with the publish path that stores their messages.
#[derive(Debug)]
pub struct Feeds<'a> {
    pub(super) sourcing: &'a mut Option<Box<Sourcing>>,
    pub(super) intake: Intake<'a>,
}

impl<'a> Feeds<'a> {
    #[inline]
    pub(in crate::stream) fn new(
        sourcing: &'a mut Option<Box<Sourcing>>,
        intake: Intake<'a>,
    ) -> Self {
        Feeds { sourcing, intake }
    }

    /// Does one slice (a bounded amount) of the feeds' work. The first call starts them.
    pub fn run_feeds(&mut self, account: &str, quota: &Quota, time: Moment) -> Rest {
        if self.intake.core.role != Role::Leading || !self.intake.core.is_ready() {
            return Rest::Idle;
        }
        if self.intake.core.consumers.outputs.has_deliveries() {
            // Deliveries must be sent first, because a new message may displace the messages that
            // they refer to.
            return Rest::More;
        }
        self.intake.core.time = time;
        let own = self.sourcing.as_mut();
        own.map_or(Rest::Idle, |own| own.run(&mut self.intake, account, quota))
    }

    /// Handles a message received on a feed's subscription.
    pub fn handle_origin_message(
        &mut self,
        id: FeedId,
        message: &Publication<'_>,
        quota: &Quota,
        time: Moment,
    ) {
        self.intake.core.time = time;
        if let Some(own) = self.sourcing
            && own.feeds.contains_key(&id)
        {
            own.handle_delivery(&mut self.intake, id, message, quota);
        }
    }

    /// Handles the response to a feed's request.
    pub fn handle_origin_response(&mut self, id: FeedId, message: &Publication<'_>, time: Moment) {
        self.intake.core.time = time;
        if let Some(own) = self.sourcing {
            own.handle_response(self.intake.core, id, message);
        }
    }

    /// Handles an origin's announcement of consistent reads. The mirror stops serving gets for its
    /// origin, and confirms the setting with a new request.
    pub fn handle_consistent_origin(&mut self, time: Moment) {
        self.intake.core.time = time;
        if let Some(own) = self.sourcing.as_mut().filter(|it| it.answers_for_origin)
            && let Some(id) = own.feeds.keys().next().copied()
        {
            own.feed(id).has_consistent_origin = true;
            own.review_direct_gets(self.intake.core);
            own.retry(self.intake.core, id);
        }
    }

    /// Ends the feeds' subscriptions until the next [`Feeds::run_feeds`]. `is_deleted` means that
    /// the stream is deleted, so its consumers on the origins are deleted too.
    pub fn stop_feeds(&mut self, is_for_good: bool) {
        if let Some(own) = self.sourcing {
            for id in own.feeds.keys().copied().collect::<Vec<_>>() {
                if is_for_good {
                    own.delete_consumer(self.intake.core, id);
                }
                own.disconnect(id);
                own.wake_at(id, Now::NEVER);
            }
            own.answer_for(None);
            own.account = None;
            own.acks = VecDeque::new();
        }
    }

    /// Creates the feeds of a stream that becomes leader, at the positions in `saved`.
    pub(in crate::stream) fn restore_feeds(&mut self, saved: Option<&SavedState>) {
        *self.sourcing = saved.map(|saved| {
            Box::new(Sourcing {
                positions: Positions::restored(saved),
                ..Sourcing::default()
            })
        });
        self.follow_origins();
    }

    /// Starts and stops feeds to match the configuration.
    pub(in crate::stream) fn follow_origins(&mut self) {
        if self.intake.core.config.has_origins() {
            self.sourcing.get_or_insert_default();
        }
        if let Some(own) = self.sourcing {
            own.follow(self.intake.core);
        }
    }
}
