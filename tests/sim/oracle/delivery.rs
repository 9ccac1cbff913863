//! A client reads a message: the checks that need not wait for the end of the round.

use super::expected::{has_headers, has_reply, has_subject, payload};
use super::{Delivery, Oracle, Published, Subscription};
use crate::geography::{Place, Way};
use crate::promise::{Checked, Promise, broken};

impl Oracle {
    /// A client has read a message for one of its subscriptions.
    pub(crate) fn delivered(&mut self, index: usize, delivery: &Delivery) -> Checked {
        self.delivered += 1;
        let Some((number, at)) = self.find(&delivery.payload) else {
            let text = format!("no client has sent this in this round: {delivery:?}");
            return broken(Promise::Integrity, text);
        };
        let message = &self.messages[at];
        let subscription = &self.subscriptions[index];
        let what = describe(number, message, index, subscription);
        let Some(place) = message.place_for(subscription).cloned() else {
            let text = format!("{what} was not wanted: {delivery:?}");
            return broken(Promise::Integrity, text);
        };
        self.check_content(number, at, index, &place, delivery, &what)?;
        match place.way {
            Way::Service { .. } => self.crossed.requests += 1,
            Way::Response { .. } => self.crossed.responses += 1,
            Way::Stream => self.crossed.streams += 1,
            Way::Published | Way::Passing => {}
        }
        self.check_count(at, index, &place, &what)?;
        self.check_only_response(at, index, &place, &what)?;
        self.check_order(at, index, &place, &what)?;
        self.check_only_member(at, index, &what)?;
        let Published {
            client, operation, ..
        } = self.messages[at];
        self.settle_until(client, operation);
        Ok(())
    }

    fn check_content(
        &self,
        number: u64,
        at: usize,
        index: usize,
        place: &Place,
        delivery: &Delivery,
        what: &str,
    ) -> Checked {
        let message = &self.messages[at];
        let reader = &self.peers[self.subscriptions[index].client];
        let is_same = delivery.payload == payload(number, message.payload_len)
            && has_subject(place, &delivery.subject)
            && has_reply(place, &message.reply, &delivery.reply)
            && has_headers(
                place,
                self.peers[message.client].account,
                message.headers.as_deref(),
                delivery.headers.as_deref(),
                reader.manners.headers,
            );
        if !is_same {
            let text = format!("{what} came out as {delivery:?}");
            return broken(Promise::Integrity, text);
        }
        Ok(())
    }

    /// Counts the delivery. It must be wanted, the first of its message here, and within the limit
    /// of the subscription.
    fn check_count(&mut self, at: usize, index: usize, place: &Place, what: &str) -> Checked {
        let message = &mut self.messages[at];
        let subscription = &mut self.subscriptions[index];
        let reader = &self.peers[subscription.client];
        if subscription.client == message.client && !reader.manners.echo {
            return broken(Promise::Protocol, format!("{what} is an unwanted echo"));
        }
        let is_counted = place.way != Way::Stream;
        subscription.received += u64::from(is_counted);
        let is_beyond = |bound| subscription.received > bound;
        let is_over = !is_counted && subscription.delivered_max.is_none();
        if subscription
            .bound
            .is_some_and(|bound| is_beyond(bound) || is_over)
        {
            return broken(Promise::Protocol, format!("{what} came after its end"));
        }
        let times = message.received.entry(index).or_default();
        *times += 1;
        if *times > 1 {
            return broken(Promise::NothingLostSilently, format!("{what} came twice"));
        }
        Ok(())
    }

    /// A request to another account gets one response.
    fn check_only_response(&self, at: usize, index: usize, place: &Place, what: &str) -> Checked {
        let Way::Response { request } = place.way else {
            return Ok(());
        };
        let mut messages = self.messages.iter().enumerate();
        let has_another = messages.any(|(other, message)| {
            other != at && message.received.contains_key(&index) && message.answers(request)
        });
        if has_another {
            return broken(Promise::OneResponse, format!("{what} is a second response"));
        }
        Ok(())
    }

    /// Messages of one publisher come in order, and causes before their effects.
    fn check_order(&mut self, at: usize, index: usize, place: &Place, what: &str) -> Checked {
        // A response goes to the requester's shard, and only from there to others of its account.
        let set_request_guard = match place.way {
            Way::Response { request } => request.checked_sub(self.first),
            _ => None,
        };
        let set_request_guard =
            set_request_guard.map(|at| usize::try_from(at).expect("of this round"));
        let set_request_guard = set_request_guard.map(|at| self.messages[at].client);
        let message = &self.messages[at];
        let subscription = &mut self.subscriptions[index];
        let may_be_late = place.way == Way::Passing
            || set_request_guard.is_some_and(|client| client != subscription.client);
        if may_be_late {
            return Ok(());
        }
        let last = subscription.last_from.entry(message.client).or_default();
        let is_late = message.sequence < *last;
        let text = format!("{what} came after #{last}");
        *last = message.sequence.max(*last);
        if subscription.queue.is_some() {
            // A message that is handed on from shard to shard may overtake others. The end of the
            // round checks how many did.
            let heard = subscription.heard.entry(message.client).or_default();
            heard.push(message.sequence);
            return Ok(());
        }
        if is_late {
            return broken(Promise::Order, text);
        }
        let caused_until = subscription.caused_until.get(message.client);
        if caused_until.is_some_and(|until| message.operation <= *until) {
            let text = format!("{what} came after a message that was published because of it");
            return broken(Promise::CauseBeforeEffect, text);
        }
        let most = subscription.caused_until.len().max(message.causes.len());
        subscription.caused_until.resize(most, 0);
        for (until, cause) in subscription.caused_until.iter_mut().zip(&message.causes) {
            *until = (*until).max(*cause);
        }
        Ok(())
    }

    /// One member of a queue group gets the message.
    fn check_only_member(&self, at: usize, index: usize, what: &str) -> Checked {
        let message = &self.messages[at];
        let subscriptions = &self.subscriptions;
        let Some(group) = message.group(&subscriptions[index]) else {
            return Ok(());
        };
        let in_group = |index: &&usize| message.group(&subscriptions[**index]) == Some(group);
        if message.received.keys().filter(in_group).count() > 1 {
            let text = format!("{what} is another copy for the group");
            return broken(Promise::OneCopyPerGroup, text);
        }
        Ok(())
    }
}

fn describe(number: u64, message: &Published, index: usize, subscription: &Subscription) -> String {
    format!(
        "message {number} ({} #{} by client {}) at subscription {index} ({} {:?} of client {})",
        message.subject(),
        message.sequence,
        message.client,
        subscription.pattern,
        subscription.queue,
        subscription.client
    )
}
