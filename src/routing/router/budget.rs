//! Charges routing work to the budget (the work that a shard may start before serving other
//! clients), and limits deliveries to what it allows. *Hot path.*
//!
//! The budget itself is stored in [`crate::interest`], which charges for lookups. A *uniform batch*
//! is a run of messages that differ only in their payloads.

use super::Router;
use super::delivery::{Delivering, Envelope};
use super::delivery_hooks::Watch;
use crate::interest::{Answer, Fanout, Recipients};
use trunkline_base::budget::{Budget, cost};
use trunkline_protocols::protocol::message::UniformBatch;

/// How far the routing of a uniform batch got.
#[derive(Clone, Copy, Debug)]
pub(super) struct RouteCounts {
    /// The number of messages that had a recipient.
    pub(super) reached: usize,
    /// The number of messages that the budget allowed. At least one.
    pub(super) processed: usize,
}

impl RouteCounts {
    #[inline(always)]
    pub(super) fn new(reached: usize, processed: usize) -> RouteCounts {
        RouteCounts { reached, processed }
    }
}

impl Router {
    pub fn set_budget(&mut self, budget: Budget) {
        self.interest.budget = budget;
    }

    pub fn budget(&self) -> Budget {
        self.interest.budget
    }

    #[inline]
    pub fn charge(&mut self, steps: usize) {
        self.interest.budget.charge(steps);
    }

    /// Whether the budget is exhausted, so that no more work should start.
    #[inline]
    pub fn is_spent(&self) -> bool {
        self.interest.budget.is_spent()
    }

    /// Returns whether the rest of a uniform batch must be deferred, after `published` of its
    /// messages were published. If so, records the number deferred.
    pub fn defer_rest(&mut self, batch: &UniformBatch<'_>, published: usize) -> bool {
        let must_defer = published < batch.count && self.is_spent();
        if must_defer {
            self.deferred_count = batch.count - published;
        }
        must_defer
    }

    /// Takes the number of deferred messages at the end of the last uniform batch. 0 unless the
    /// budget is exhausted.
    pub fn take_deferred(&mut self) -> usize {
        std::mem::take(&mut self.deferred_count)
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to all recipients, as far as the budget allows.
    #[inline(never)]
    pub(super) fn route(
        &mut self,
        envelope: &Envelope<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> RouteCounts {
        // If a queue group is the only recipient, a batch can be divided among its members.
        if let Recipients::Many(fanout) = answer.recipients()
            && let Some(group) = fanout.sole_group()
            && !envelope.may_be_rejected(group)
        {
            let cost_per_message =
                fanout.cost(envelope.uniform.first.tail.len()) + self.member_retry_cost(fanout);
            if envelope.uniform.count == 1 {
                budget.charge(cost_per_message);
                let reached = self.deliver_to_random_member(envelope, fanout, group, group.weight);
                return RouteCounts::new(usize::from(reached), 1);
            }

            let affordable = &affordable_prefix(envelope.uniform, cost_per_message, budget);
            let envelope = envelope.with_batch(affordable);
            let reached = self.distribute_to_members(&envelope, fanout, group, group.weight);
            return RouteCounts::new(reached, affordable.count);
        }

        self.route_by(envelope, answer, budget, Fanout::cost, Self::deliver_to_all)
    }

    /// The worst-case cost of finding a queue member that accepts a message. Any member may decline
    /// the message, either because the member belongs to the publisher and echo is off, or because
    /// it is denied the subject.
    #[inline]
    pub(super) fn member_retry_cost(&self, fanout: &Fanout) -> usize {
        if fanout.unlisted_members > 0
            && (self.no_echo.is_some() || self.subscribers.has_denied_subjects())
        {
            fanout.unlisted_members as usize * cost::DELIVERY
        } else {
            0
        }
    }

    /// Like [`Delivering::route`], for the recipients of this shard.
    #[inline]
    pub(super) fn route_local(
        &mut self,
        envelope: &Envelope<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> RouteCounts {
        let deliver = Delivering::deliver_local;
        self.route_by(envelope, answer, budget, Fanout::local_cost, deliver)
    }

    /// Passes as many messages to `deliver` as the budget allows, at `fanout_cost` steps each.
    /// `deliver` returns whether its messages had a recipient.
    #[inline(always)]
    pub(super) fn route_by(
        &mut self,
        envelope: &Envelope<'_>,
        answer: &Answer,
        budget: &mut Budget,
        fanout_cost: impl Fn(&Fanout, usize) -> usize,
        deliver: impl Fn(&mut Self, &Envelope<'_>, &Answer) -> bool,
    ) -> RouteCounts {
        let batch = envelope.uniform;
        let tail_len = batch.first.tail.len();
        if batch.count == 1 {
            if let Recipients::Many(fanout) = answer.recipients() {
                budget.charge(fanout_cost(fanout, tail_len) + self.member_retry_cost(fanout));
            }
            return RouteCounts::new(usize::from(deliver(self, envelope, answer)), 1);
        }

        // Deliver the affordable messages at once, if all recipients accept that.
        let cost_per_message = match answer.recipients() {
            Recipients::Many(fanout) => {
                fanout_cost(fanout, tail_len) + self.member_retry_cost(fanout)
            }
            Recipients::One { .. } => answer.single_delivery_cost(),
            Recipients::None | Recipients::Shards(_) => 0,
        };
        let count = budget.affordable_count(batch.count, cost_per_message);
        if self.accepts_whole_batch(&batch.take(count), answer) {
            let affordable = &affordable_prefix(batch, cost_per_message, budget);
            let reached = deliver(self, &envelope.with_batch(affordable), answer);
            return RouteCounts::new(usize::from(reached) * count, count);
        }

        // Otherwise deliver them one by one.
        let mut counts = RouteCounts::new(0, 0);
        for single in batch.iter_single() {
            if let Recipients::Many(fanout) = answer.recipients() {
                budget.charge(fanout_cost(fanout, tail_len) + self.member_retry_cost(fanout));
            }
            counts.reached += usize::from(deliver(self, &envelope.with_batch(&single), answer));
            counts.processed += 1;

            budget.charge(cost::OPERATION);
            if budget.is_spent() {
                break;
            }
        }
        counts
    }
}

/// The prefix of a uniform batch that the budget allows at `cost_per_message` steps per message.
/// Charges for it.
#[inline]
pub(super) fn affordable_prefix<'r>(
    batch: &UniformBatch<'r>,
    cost_per_message: usize,
    budget: &mut Budget,
) -> UniformBatch<'r> {
    let count = budget.affordable_count(batch.count, cost_per_message);
    budget.charge(cost_per_message * count);
    if count == batch.count {
        return *batch;
    }

    budget.exhaust();
    batch.take(count)
}
