//! The calls of a stream and its host into the feeds. *Hot path* of mirrors and sources.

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

/// The feeds of a stream, with the intake that stores their messages.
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

    /// Does one slice of the feeds' work. The first call lets them begin.
    pub fn run_feeds(&mut self, account: &str, quota: &Quota, time: Moment) -> Rest {
        if self.intake.core.role != Role::Leading || !self.intake.core.is_ready() {
            return Rest::Idle;
        }
        if self.intake.core.consumers.outputs.has_deliveries() {
            // They leave first: a new message may displace theirs.
            return Rest::More;
        }
        self.intake.core.time = time;
        let own = self.sourcing.as_mut();
        own.map_or(Rest::Idle, |own| own.run(&mut self.intake, account, quota))
    }

    /// Takes what the subscription of a feed has got.
    pub fn take_from_origin(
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
            own.take_delivery(&mut self.intake, id, message, quota);
        }
    }

    /// Takes the answer to the request of a feed.
    pub fn take_answer_of_origin(&mut self, id: FeedId, message: &Publication<'_>, time: Moment) {
        self.intake.core.time = time;
        if let Some(own) = self.sourcing {
            own.take_answer(self.intake.core, id, message);
        }
    }

    /// A mirror ceases to answer for its origin, and asks that whether it has consistent reads.
    pub fn hear_of_consistent_origin(&mut self, time: Moment) {
        self.intake.core.time = time;
        if let Some(own) = self.sourcing.as_mut().filter(|it| it.answers_for_origin)
            && let Some(id) = own.feeds.keys().next().copied()
        {
            own.feed(id).has_consistent_origin = true;
            own.review_direct_gets(self.intake.core);
            own.retry(self.intake.core, id);
        }
    }

    /// Ends the subscriptions of the feeds, until the next [`Feeds::run_feeds`]. `is_for_good`:
    /// the stream is deleted, and so are its consumers on the origins.
    pub fn stop_feeds(&mut self, is_for_good: bool) {
        if let Some(own) = self.sourcing {
            for id in own.feeds.keys().copied().collect::<Vec<_>>() {
                if is_for_good {
                    own.delete_consumer(self.intake.core, id);
                }
                own.hang_up(id);
                own.wake_at(id, Now::NEVER);
            }
            own.answer_for(None);
            own.account = None;
            own.acks = VecDeque::new();
        }
    }

    /// Makes the feeds of a stream that begins to lead. `saved` has their positions.
    pub(in crate::stream) fn restore_feeds(&mut self, saved: Option<&SavedState>) {
        *self.sourcing = saved.map(|saved| {
            Box::new(Sourcing {
                positions: Positions::restored(saved),
                ..Sourcing::default()
            })
        });
        self.follow_origins();
    }

    /// Begins and ends feeds as the configuration has them.
    pub(in crate::stream) fn follow_origins(&mut self) {
        if self.intake.core.config.has_origins() {
            self.sourcing.get_or_insert_default();
        }
        if let Some(own) = self.sourcing {
            own.follow(self.intake.core);
        }
    }
}
