//! What the clients of a cluster have said and heard, and what follows from it.
//!
//! The name of a queue group is used in one account only, so it says which members compete.

use crate::geography::{Place, Way, places};
use crate::oracle::matches;
use crate::promise::{Checked, Promise, Violation, broken};
use std::collections::BTreeSet;

#[derive(Debug, Default)]
pub(super) struct Ledger {
    /// By their ids.
    pub(super) subscriptions: Vec<Subscription>,
    /// By their payloads.
    messages: Vec<Message>,
    /// The messages before this one are not waited for.
    pub(super) judged: usize,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) client: usize,
    pub(super) account: usize,
    pub(super) pattern: String,
    /// Empty for none.
    pub(super) group: String,
    pub(super) is_active: bool,
}

#[derive(Debug)]
struct Message {
    publisher: usize,
    places: Vec<Place>,
    receivers: BTreeSet<usize>,
    /// `None` if it is no request.
    replies: Option<usize>,
}

impl Ledger {
    /// Notes a message. Returns its number.
    pub(super) fn publish(
        &mut self,
        publisher: usize,
        account: usize,
        subject: &str,
        is_request: bool,
    ) -> usize {
        self.messages.push(Message {
            publisher,
            places: places(account, subject),
            receivers: BTreeSet::new(),
            replies: is_request.then_some(0),
        });
        self.messages.len() - 1
    }

    pub(super) fn deliver(&mut self, number: usize, sid: usize, subject: &str) -> Checked {
        let (subscription, message) = (&self.subscriptions[sid], &self.messages[number]);
        let what = format!("message {number} on {subject} for {subscription:?}");
        let place = message.place_of(subscription);
        if place.is_none_or(|place| place.name != subject) || message.receivers.contains(&sid) {
            return broken(
                Promise::Integrity,
                format!("{what} is misplaced or doubled"),
            );
        }
        if subscription.group.is_empty() {
            // Messages of different accounts take different links.
            let is_later = |other: &&Message| {
                other.publisher == message.publisher && other.receivers.contains(&sid)
            };
            let mut later = self.messages[number..].iter().filter(is_later);
            if later.any(|other| other.carrier(subscription) == message.carrier(subscription)) {
                return broken(Promise::Order, format!("{what} comes late"));
            }
        } else if self.has_reached(message, &subscription.group) {
            return broken(Promise::OneCopyPerGroup, format!("{what} is another copy"));
        }
        self.messages[number].receivers.insert(sid);
        Ok(())
    }

    pub(super) fn reply(&mut self, number: usize) {
        *self.messages[number].replies.as_mut().expect("a request") += 1;
    }

    fn has_reached(&self, message: &Message, group: &str) -> bool {
        let mut receivers = message.receivers.iter();
        receivers.any(|sid| self.subscriptions[*sid].group == group)
    }

    /// Stops waiting for the messages so far.
    pub(super) fn excuse_all(&mut self) {
        self.judged = self.messages.len();
    }

    /// Checks the messages since then. `group_gone` have been dropped and counted on their way to a
    /// member. Returns how many of those have missed a group that still has one.
    pub(super) fn judge(&self, group_gone: u64) -> Result<u64, Violation> {
        let mut missed_groups = BTreeSet::new();
        for (number, message) in self.messages.iter().enumerate().skip(self.judged) {
            let (mut direct, mut is_served) = (0, false);
            for (sid, subscription) in self.subscriptions.iter().enumerate() {
                let Some(place) = message.place_of(subscription) else {
                    continue;
                };
                if message.receivers.contains(&sid) {
                    direct += usize::from(place.way == Way::Published);
                    is_served |= matches!(place.way, Way::Service { .. });
                } else if !subscription.is_active {
                    continue;
                } else if subscription.group.is_empty() {
                    let text = format!("message {number} misses {subscription:?}: {message:?}");
                    broken(Promise::NothingLostSilently, text)?;
                } else if !self.has_reached(message, &subscription.group) {
                    missed_groups.insert((number, &subscription.group));
                }
            }
            // A service gives one response, however many answer.
            let expected = direct + usize::from(is_served);
            if message.replies.is_some_and(|replies| replies != expected) {
                let text = format!("request {number} should have {expected} replies: {message:?}");
                broken(Promise::OneResponse, text)?;
            }
        }
        if missed_groups.len() as u64 > group_gone {
            let text = format!("{missed_groups:?} reached no member, and {group_gone} are counted");
            broken(Promise::OneCopyPerGroup, text)?;
        }
        Ok(missed_groups.len() as u64)
    }
}

impl Message {
    fn place_of(&self, subscription: &Subscription) -> Option<&Place> {
        let mut places = self.places.iter();
        let place = places.find(|place| place.account == subscription.account)?;
        matches(&subscription.pattern, &place.name).then_some(place)
    }

    /// The account in which it travels to a subscription. A stream is imported where it arrives.
    fn carrier(&self, subscription: &Subscription) -> Option<usize> {
        let place = self.place_of(subscription)?;
        Some(if place.way == Way::Stream {
            self.places[0].account
        } else {
            place.account
        })
    }
}
