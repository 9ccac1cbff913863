//! What the clients of a cluster have said and heard, and what follows from it.
//!
//! The name of a queue group is used in one account only, so it says which members compete.

use super::map::{Map, Reach};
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
    /// The messages before this one may take an old way and a new one: they may be doubled or late.
    forgiven: usize,
    /// What the clients that watch all replies have seen: the client, the request and the answerer.
    watched: BTreeSet<(usize, usize, usize)>,
}

/// What has disturbed a calm.
#[derive(Clone, Copy, Debug)]
pub(super) struct Excuses {
    /// Members of queue groups have left or moved. So many messages have been dropped and counted
    /// on their way to one.
    pub(super) group_gone: Option<u64>,
    /// Clients watch all replies. A gateway that knows of one needs no mark, and so may bring a
    /// reply to a server that has not heard of the requester yet.
    pub(super) has_watchers: bool,
}

#[derive(Debug)]
pub(super) struct Subscription {
    pub(super) client: usize,
    pub(super) site: usize,
    pub(super) account: usize,
    pub(super) pattern: String,
    /// Empty for none.
    pub(super) group: String,
    pub(super) is_active: bool,
}

#[derive(Debug)]
struct Message {
    publisher: usize,
    site: usize,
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
        site: usize,
        account: usize,
        subject: &str,
        is_request: bool,
    ) -> usize {
        self.messages.push(Message {
            publisher,
            site,
            places: places(account, subject),
            receivers: BTreeSet::new(),
            replies: is_request.then_some(0),
        });
        self.messages.len() - 1
    }

    pub(super) fn deliver(
        &mut self,
        map: &Map,
        number: usize,
        sid: usize,
        subject: &str,
    ) -> Checked {
        let subscription = &self.subscriptions[sid];
        let message = &self.messages[number];
        let what = format!("message {number} on {subject} for {subscription:?}");
        let place = message.place_of(subscription);
        let is_denied = message.reach(map, subscription) == Reach::Never;
        if place.is_none_or(|place| place.name != subject) || is_denied {
            return broken(Promise::Integrity, format!("{what} is misplaced"));
        }
        if number < self.forgiven {
            return Ok(());
        }
        if message.receivers.contains(&sid) && subscription.group.is_empty() {
            return broken(Promise::Integrity, format!("{what} is doubled"));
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

    /// A client has seen the reply of the subscription `sid` to a request.
    pub(super) fn watch(&mut self, client: usize, number: usize, sid: usize) -> Checked {
        if self.watched.insert((client, number, sid)) || number < self.forgiven {
            return Ok(());
        }
        let text = format!("client {client} sees the reply of {sid} to {number} twice");
        broken(Promise::Integrity, text)
    }

    /// A link has failed over.
    pub(super) fn forgive_all(&mut self) {
        self.forgiven = self.messages.len();
    }

    fn has_reached(&self, message: &Message, group: &str) -> bool {
        let mut receivers = message.receivers.iter();
        receivers.any(|sid| self.subscriptions[*sid].group == group)
    }

    /// Stops waiting for the messages so far.
    pub(super) fn excuse_all(&mut self) {
        self.judged = self.messages.len();
    }

    /// Checks the messages since then. Returns how many have missed a group with members.
    pub(super) fn judge(&self, map: &Map, excuses: Excuses) -> Result<u64, Violation> {
        let mut missed_groups = BTreeSet::new();
        for (number, message) in self.messages.iter().enumerate().skip(self.judged) {
            self.judge_replies(map, number, excuses)?;
            let wanting = self.subscriptions.iter().enumerate();
            let wanting = wanting.filter(|(_, it)| it.is_active && message.place_of(it).is_some());
            for (sid, subscription) in wanting.clone() {
                let group = &subscription.group;
                if message.receivers.contains(&sid)
                    || message.reach(map, subscription) != Reach::Surely
                {
                    continue;
                }
                if group.is_empty() {
                    let text = format!("message {number} misses {subscription:?}: {message:?}");
                    broken(Promise::NothingLostSilently, text)?;
                }
                let mut receivers = message.receivers.iter().map(|it| &self.subscriptions[*it]);
                let is_near = |it: &Subscription| {
                    it.site == message.site && it.account == message.places[0].account
                };
                // A server may be picked for a member that is denied the message.
                let is_denied = |it: &Subscription| {
                    it.group == *group && message.reach(map, it) == Reach::Never
                };
                match receivers.find(|it| it.group == *group) {
                    None if wanting.clone().any(|(_, it)| is_denied(it)) => {}
                    None => _ = missed_groups.insert((number, group)),
                    Some(far) if is_near(subscription) && !is_near(far) => {
                        let text = format!("message {number} passes {subscription:?} by");
                        if excuses.group_gone.is_none() {
                            broken(Promise::OneCopyPerGroup, text)?;
                        }
                    }
                    Some(_) => {}
                }
            }
        }
        let group_gone = excuses.group_gone.unwrap_or(0);
        if missed_groups.len() as u64 > group_gone {
            let text = format!("{missed_groups:?} reached no member, and {group_gone} are counted");
            broken(Promise::OneCopyPerGroup, text)?;
        }
        Ok(missed_groups.len() as u64)
    }

    fn judge_replies(&self, map: &Map, number: usize, excuses: Excuses) -> Checked {
        let message = &self.messages[number];
        let Some(replies) = message.replies else {
            return Ok(());
        };
        let back = Place {
            name: "z".to_owned(),
            ..message.places[0].clone()
        };
        // Those that must come, and those that may.
        let mut direct = [0, 0];
        let mut served = [0, 0];
        for answerer in message.receivers.iter().map(|it| &self.subscriptions[*it]) {
            let (counts, to) = match message.place_of(answerer).map(|place| &place.way) {
                Some(Way::Published) => (&mut direct, message.site),
                Some(Way::Service { .. }) => (&mut served, map.top_of(message.site)),
                _ => continue,
            };
            // A request that is handed on may arrive before the subscription for its reply.
            let is_sure = (answerer.group.is_empty() || !map.has_detours())
                && (!excuses.has_watchers || map.top_of(answerer.site) == map.top_of(to))
                && map.reach(answerer.site, &back.name, to, &back) == Reach::Surely;
            *counts = [counts[0] + usize::from(is_sure), counts[1] + 1];
        }
        // A service gives one response, however many answer.
        let expected = direct[0] + served[0].min(1)..=direct[1] + served[1].min(1);
        if expected.contains(&replies) {
            return Ok(());
        }
        let text = format!("request {number} should have {expected:?} replies: {message:?}");
        broken(Promise::OneResponse, text)
    }
}

impl Message {
    fn place_of(&self, subscription: &Subscription) -> Option<&Place> {
        let mut places = self.places.iter();
        let place = places.find(|place| place.account == subscription.account)?;
        matches(&subscription.pattern, &place.name).then_some(place)
    }

    fn reach(&self, map: &Map, subscription: &Subscription) -> Reach {
        let reach = |place| map.reach(self.site, &self.places[0].name, subscription.site, place);
        self.place_of(subscription).map_or(Reach::Never, reach)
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
