//! Charges routing work to the budget (the work that a shard may start before serving other
//! clients), and limits deliveries to what it allows. *Hot path.*
//!
//! The budget itself is stored in [`crate::interest`], which charges for lookups. A *uniform batch*
//! is a run of messages that differ only in their payloads.

use super::Router;
use super::delivery::{Copy, Delivering};
use super::delivery_hooks::Watch;
use crate::interest::{Answer, Fanout, Recipients};
use trunkline_base::budget::{Budget, price};
use trunkline_protocols::protocol::message::UniformBatch;

impl Router {
    pub fn grant(&mut self, budget: Budget) {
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
    pub fn holds_back(&mut self, uniform: &UniformBatch<'_>, done: usize) -> bool {
        let holds = done < uniform.count && self.is_spent();
        if holds {
            self.held_back = uniform.count - done;
        }
        holds
    }

    /// Takes the number of deferred messages at the end of the last uniform batch. 0 unless the
    /// budget is exhausted.
    pub fn take_held_back(&mut self) -> usize {
        std::mem::take(&mut self.held_back)
    }
}

impl<W: Watch> Delivering<'_, W> {
    /// Delivers to all recipients, as far as the budget allows. Returns the number of messages that
    /// had a recipient, and the number processed, which is at least one.
    #[inline(never)]
    pub(super) fn route(
        &mut self,
        copy: &Copy<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> (usize, usize) {
        if let Recipients::Many(fanout) = answer.recipients()
            && let Some(group) = fanout.only_group()
            && !copy.may_be_refused(group)
        {
            let each = fanout.price(copy.uniform.first.tail.len()) + self.member_retry_cost(fanout);
            if copy.uniform.count == 1 {
                budget.charge(each);
                let reached = self.deliver_drawn(copy, fanout, group, group.weight);
                return (usize::from(reached), 1);
            }
            let part = &paid_part(copy.uniform, each, budget);
            let copy = Copy {
                uniform: part,
                ..*copy
            };
            let reached = self.distribute_to_members(&copy, fanout, group, group.weight);
            return (reached, part.count);
        }
        let deliver = Delivering::deliver_everywhere;
        self.route_by(copy, answer, budget, Fanout::price, deliver)
    }

    /// The worst-case cost of finding a queue member that accepts a message. Any member may decline
    /// the message, either because the member belongs to the publisher and echo is off, or because
    /// it is denied the subject.
    #[inline]
    pub(super) fn member_retry_cost(&self, fanout: &Fanout) -> usize {
        let may_refuse = || self.no_echo.is_some() || self.subscribers.has_denied_subjects();
        if fanout.unlisted > 0 && may_refuse() {
            fanout.unlisted as usize * price::DELIVERY
        } else {
            0
        }
    }

    /// Like [`Delivering::route`], for the recipients of this shard.
    #[inline]
    pub(super) fn route_here(
        &mut self,
        copy: &Copy<'_>,
        answer: &Answer,
        budget: &mut Budget,
    ) -> (usize, usize) {
        let deliver = Delivering::deliver_here;
        self.route_by(copy, answer, budget, Fanout::local_cost, deliver)
    }

    #[inline(always)]
    pub(super) fn route_by(
        &mut self,
        copy: &Copy<'_>,
        answer: &Answer,
        budget: &mut Budget,
        price_of_many: impl Fn(&Fanout, usize) -> usize,
        deliver: impl Fn(&mut Self, &Copy<'_>, &Answer) -> bool,
    ) -> (usize, usize) {
        let uniform = copy.uniform;
        let tail_len = uniform.first.tail.len();
        if uniform.count == 1 {
            if let Recipients::Many(fanout) = answer.recipients() {
                budget.charge(price_of_many(fanout, tail_len) + self.member_retry_cost(fanout));
            }
            return (usize::from(deliver(self, copy, answer)), 1);
        }
        let each = match answer.recipients() {
            Recipients::Many(fanout) => {
                price_of_many(fanout, tail_len) + self.member_retry_cost(fanout)
            }
            Recipients::One { .. } => answer.single_delivery_cost(),
            Recipients::None | Recipients::Shards(_) => 0,
        };
        let count = budget.affords(uniform.count, each);
        if self.takes_whole(&uniform.beginning(count), answer) {
            let part = &paid_part(uniform, each, budget);
            let reached = deliver(
                self,
                &Copy {
                    uniform: part,
                    ..*copy
                },
                answer,
            );
            return (usize::from(reached) * count, count);
        }
        let mut reached = 0;
        let mut done = 0;
        for one in uniform.singly() {
            if let Recipients::Many(fanout) = answer.recipients() {
                budget.charge(price_of_many(fanout, tail_len) + self.member_retry_cost(fanout));
            }
            let copy = Copy {
                uniform: &one,
                ..*copy
            };
            reached += usize::from(deliver(self, &copy, answer));
            done += 1;
            budget.charge(price::OPERATION);
            if budget.is_spent() {
                break;
            }
        }
        (reached, done)
    }
}

/// The prefix of a uniform batch that the budget allows at `each` steps per message. Charges for
/// it.
#[inline]
pub(super) fn paid_part<'r>(
    uniform: &UniformBatch<'r>,
    each: usize,
    budget: &mut Budget,
) -> UniformBatch<'r> {
    let count = budget.affords(uniform.count, each);
    budget.charge(each * count);
    if count == uniform.count {
        return *uniform;
    }
    budget.exhaust();
    uniform.beginning(count)
}
