//! The interface through which a stream and its host (which runs it on a shard) drive the feeds. A
//! feed copies messages from one origin, the upstream stream of a mirror or source. *Hot path* of
//! mirrors and sources.

use super::Sourcing;
use super::positions::Positions;
use crate::consumer::Moment;
use crate::stream::effects::FeedId;
use crate::stream::intake::Intake;
use crate::stream::{Publication, Quota, Role, SliceStatus};
use std::collections::VecDeque;
use std::fmt::Debug;
use trunkline_base::clock::MonoTime;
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
    pub fn run_feeds(&mut self, account: &str, quota: &Quota, time: Moment) -> SliceStatus {
        if self.intake.core.role != Role::Leading || !self.intake.core.is_ready() {
            return SliceStatus::Idle;
        }
        if self.intake.core.consumers.outputs.has_deliveries() {
            // Deliveries must be sent first, because a new message may displace the messages that
            // they refer to.
            return SliceStatus::More;
        }

        self.intake.core.time = time;
        match self.sourcing {
            Some(sourcing) => sourcing.run(&mut self.intake, account, quota),
            None => SliceStatus::Idle,
        }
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
        if let Some(sourcing) = self.sourcing
            && sourcing.feeds.contains_key(&id)
        {
            sourcing.handle_delivery(&mut self.intake, id, message, quota);
        }
    }

    /// Handles the response to a feed's request.
    pub fn handle_origin_response(&mut self, id: FeedId, message: &Publication<'_>, time: Moment) {
        self.intake.core.time = time;
        if let Some(sourcing) = self.sourcing {
            sourcing.handle_response(self.intake.core, id, message);
        }
    }

    /// Handles an origin's announcement of consistent reads. The mirror stops serving gets for its
    /// origin, and confirms the setting with a new request.
    pub fn handle_consistent_origin(&mut self, time: Moment) {
        self.intake.core.time = time;
        if let Some(sourcing) = self.sourcing
            && sourcing.serves_origin_gets
            && let Some(id) = sourcing.feeds.keys().next().copied()
        {
            sourcing.feed(id).has_consistent_origin = true;
            sourcing.update_direct_gets(self.intake.core);
            sourcing.retry(self.intake.core, id);
        }
    }

    /// Ends the feeds' subscriptions until the next [`Feeds::run_feeds`]. `is_deleted` means that
    /// the stream is deleted, so its consumers on the origins are deleted too.
    pub fn stop_feeds(&mut self, is_deleted: bool) {
        if let Some(sourcing) = self.sourcing {
            for id in sourcing.feeds.keys().copied().collect::<Vec<_>>() {
                if is_deleted {
                    sourcing.delete_consumer(self.intake.core, id);
                }
                sourcing.disconnect(id);
                sourcing.set_timer(id, MonoTime::NEVER);
            }

            sourcing.serve_gets_for(None);
            sourcing.account = None;
            sourcing.flow_responses = VecDeque::new();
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
        self.sync_with_config();
    }

    /// Starts and stops feeds to match the configuration.
    pub(in crate::stream) fn sync_with_config(&mut self) {
        if self.intake.core.config.has_origins() {
            self.sourcing.get_or_insert_default();
        }
        if let Some(sourcing) = self.sourcing {
            sourcing.sync_with_config(self.intake.core);
        }
    }
}
