//! The end of a round: whether each message is where it belongs, and the server's counters agree.

use super::expected::{matches, misplaced};
use super::{Fate, Oracle, Published, Subscription, Totals};
use crate::promise::{Checked, Promise, Violation, broken};
use std::collections::BTreeMap;

/// How often a message may be handed on. It is the router's own constant, because the promise is
/// about this number.
const HOPS_MAX: u8 = trunkline::base::limits::QUEUE_HOPS_MAX;

impl Oracle {
    /// Judges the messages of the round and begins the next one. Everything has come to rest.
    pub(crate) fn end_round(&mut self, totals: Totals) -> Checked {
        let before = std::mem::replace(&mut self.before, totals);
        let mut missed_groups = 0;
        let mut nowhere = 0;
        for (index, message) in self.messages.iter().enumerate() {
            let number = self.first + index as u64;
            nowhere += u64::from(message.received.is_empty());
            if self.peers[message.client].fate == Fate::CutOff {
                continue;
            }
            missed_groups += self.judge(number, message)?;
            self.judge_responses(number, message)?;
            self.judge_rejection(number, message)?;
        }
        self.judge_drained()?;
        let group_gone = totals.dropped_group_gone - before.dropped_group_gone;
        let handed_on = totals.handed_on - before.handed_on;
        let lost = totals.lost_with_connections - before.lost_with_connections;
        // In a group with a member that stayed, a message may be lost only if it was handed on as
        // often as is allowed.
        let excused = lost + group_gone.min(handed_on / u64::from(HOPS_MAX));
        if missed_groups > excused {
            let text = format!(
                "{missed_groups} messages reached no member of a group in which one stayed; excused are {excused} \
                 ({group_gone} dropped, {handed_on} handed on, {lost} lost with connections)"
            );
            return broken(Promise::OneCopyPerGroup, text);
        }
        // Only messages that were handed on may be out of order.
        let heard = self
            .subscriptions
            .iter_mut()
            .map(|s| std::mem::take(&mut s.heard));
        let misplaced: usize = heard
            .flat_map(BTreeMap::into_values)
            .map(|h| misplaced(&h))
            .sum();
        if misplaced as u64 > handed_on {
            let text =
                format!("{misplaced} messages to groups out of order, {handed_on} handed on");
            return broken(Promise::Order, text);
        }
        self.judge_counters(&before, &totals, nowhere)?;
        self.first += self.messages.len() as u64;
        self.messages.clear();
        self.round += 1;
        Ok(())
    }

    /// Whether a message has reached its plain subscriptions. Returns how many groups it has
    /// missed.
    fn judge(&self, number: u64, message: &Published) -> Result<u64, Violation> {
        let stays = |index: &&usize| self.stays(**index);
        let mut groups: Vec<(&str, usize)> = Vec::new();
        for index in message.settled.iter().filter(stays) {
            let subscription = &self.subscriptions[*index];
            if let Some(group) = message.group(subscription) {
                if !groups.contains(&group) {
                    groups.push(group);
                }
            } else if !message.received.contains_key(index) {
                let is_new = subscription.round == self.round;
                let promise = if is_new {
                    Promise::SubscribeThenFlush
                } else {
                    Promise::NothingLostSilently
                };
                let text = format!(
                    "message {number} ({} #{} by client {}, {:?}) never reached subscription {index} ({} of client {})",
                    message.subject(),
                    message.sequence,
                    message.client,
                    self.peers[message.client].fate,
                    subscription.pattern,
                    subscription.client
                );
                broken(promise, text)?;
            }
        }
        let missed = |group: &&(&str, usize)| {
            let mut receivers = message.received.keys();
            !receivers.any(|index| message.group(&self.subscriptions[*index]) == Some(**group))
        };
        Ok(groups.iter().filter(missed).count() as u64)
    }

    /// Whether ended subscriptions got what was published before their end.
    fn judge_drained(&mut self) -> Checked {
        for (index, subscription) in self.subscriptions.iter_mut().enumerate() {
            let owed = std::mem::take(&mut subscription.owed);
            if self.peers[subscription.client].fate != Fate::Here {
                continue;
            }
            let is_missed = |number: &&u64| {
                let at = usize::try_from(**number - self.first).expect("of this round");
                !self.messages[at].received.contains_key(&index)
            };
            if let Some(number) = owed.iter().find(is_missed) {
                let text = format!(
                    "message {number} was confirmed before subscription {index} ({} of client {}) was ended, and never reached it",
                    subscription.pattern, subscription.client
                );
                return broken(Promise::NothingLostSilently, text);
            }
        }
        Ok(())
    }

    /// Whether a request that was answered in another account has got a response.
    fn judge_responses(&self, number: u64, request: &Published) -> Checked {
        let answers = |message: &&Published| {
            message.answers(number) && self.peers[message.client].fate != Fate::CutOff
        };
        let responses: Vec<&Published> = self.messages.iter().filter(answers).collect();
        let mut waiting = responses
            .iter()
            .flat_map(|message| &message.settled_for_response);
        let missed = waiting.find(|index| {
            let subscription = &self.subscriptions[**index];
            let everywhere = responses
                .iter()
                .all(|message| message.settled_for_response.contains(index));
            everywhere
                && subscription.queue.is_none()
                && subscription.client == request.client
                // If the requester has no subscription any more, the wait for a response ends.
                && subscription.made_by < request.operation
                && self.stays(**index)
                && !self
                    .messages
                    .iter()
                    .any(|message| message.answers(number) && message.received.contains_key(index))
        });
        match missed {
            None => Ok(()),
            Some(index) => {
                let text = format!(
                    "request {number} of client {} was answered {} times, and subscription {index} got nothing",
                    request.client,
                    responses.len()
                );
                broken(Promise::OneResponse, text)
            }
        }
    }

    /// Whether a requester was told of missing responders exactly if there were none.
    fn judge_rejection(&self, number: u64, message: &Published) -> Checked {
        let peer = &self.peers[message.client];
        let is_served = message.settled.iter().any(|index| self.stays(*index));
        if message.rejected > 0 && (is_served || message.rejected > 1) {
            let text = format!("request {number} was refused {} times", message.rejected);
            return broken(Promise::Protocol, text);
        }
        let possible = |(index, subscription): (usize, &Subscription)| {
            message.place_for(subscription).is_some()
                && !self.wants_no_echo(subscription, message.client)
                && !message.impossible.contains(&index)
        };
        let is_unserved = !self.subscriptions.iter().enumerate().any(possible);
        let gets_reply = |(index, subscription): (usize, &Subscription)| {
            subscription.client == message.client
                && subscription.queue.is_none()
                && subscription.made_by < message.operation
                && matches(&subscription.pattern, &message.reply)
                && self.stays(index)
        };
        let must_be_told = peer.fate == Fate::Here
            && peer.manners.no_responders
            && !message.reply.is_empty()
            && self.subscriptions.iter().enumerate().any(gets_reply);
        if is_unserved && must_be_told && message.rejected == 0 {
            let text = format!("request {number} had no responders, and its client was not told");
            return broken(Promise::Protocol, text);
        }
        Ok(())
    }

    fn judge_counters(&self, before: &Totals, totals: &Totals, nowhere: u64) -> Checked {
        let wrong = |text: String| broken(Promise::NothingLostSilently, text);
        let sent = self.messages.len() as u64;
        let cut_off = |message: &&Published| self.peers[message.client].fate == Fate::CutOff;
        let uncertain = self.messages.iter().filter(cut_off).count() as u64;
        let published = totals.published - before.published;
        if published > sent || published + uncertain < sent {
            return wrong(format!("{sent} messages were sent, {published} counted"));
        }
        if totals.delivered != totals.into_outboxes {
            return wrong(format!(
                "{} deliveries counted, {} in outboxes",
                totals.delivered, totals.into_outboxes
            ));
        }
        if self.delivered + totals.lost_with_connections != totals.delivered {
            return wrong(format!(
                "{} delivered, {} read and {} lost with connections",
                totals.delivered, self.delivered, totals.lost_with_connections
            ));
        }
        let dropped = |totals: &Totals| {
            totals.dropped_no_interest + totals.dropped_interest_gone + totals.dropped_group_gone
        };
        let named = dropped(totals) - dropped(before);
        let lost = totals.lost_with_connections - before.lost_with_connections;
        if nowhere > named + lost + uncertain {
            return wrong(format!(
                "{nowhere} messages went nowhere, {named} have a reason, {lost} were lost with connections"
            ));
        }
        Ok(())
    }

    /// Whether a subscription was in force from when it was settled until now.
    fn stays(&self, index: usize) -> bool {
        let subscription = &self.subscriptions[index];
        let is_limited_only = subscription
            .delivered_max
            .is_some_and(|max| subscription.received < max);
        self.peers[subscription.client].fate == Fate::Here
            && (subscription.ended_by.is_none() || is_limited_only)
    }
}
