//! Routes a train of messages with one decision. *Hot path* of streams.
//!
//! A publisher with a window, and a worker with its acks, send many messages that differ in reply
//! subject or subject, and all go the same way: into one subscription of a sink, to other shards,
//! or over one route. The way is looked up for the first message. The others follow it if they have
//! its subject or branch, or else if their own answer names the same way.
//!
//! Invariants
//! - A train has the same effects as its messages one by one. It ends before a message that might
//!   fare differently, and the caller routes that one like any other.
//! - No decision outlasts a call. Another shard decides anew about the train that it gets.

mod route_writer;

use super::outbox::sink_key;
use super::{OpenLink, Origin, Publisher, Router, Traffic};
use crate::interest::{Branch, FarStream, Memo, Recipients, Scope, SubscriptionId, is_for_train};
use crate::lanes::{CarriedTrain, Routing};
use trunkline_base::budget::{Budget, price};
use trunkline_base::bytes::same;
use trunkline_base::ids::{ShardSet, Slot};
use trunkline_protocols::protocol::message::{Message, Run};
use trunkline_protocols::protocol::publish_batch::{Train, TrainReader, Verbs};

const MESSAGES_MAX: usize = 512;
/// A shorter train costs about as much as its messages one by one.
const WORTH_IT_FROM: usize = 4;
/// After a train that was not worth it, so many messages go one by one. The number doubles.
const SKIPPED_MIN: usize = 8;
const SKIPPED_MAX: usize = 64;

/// The messages that a train has taken from a connection.
#[derive(Clone, Copy, Debug, Default)]
pub struct TrainTaken {
    /// Their bytes on the wire.
    pub len: usize,
    pub traffic: Traffic,
}

/// Decides where in one buffer a train is tried, so that other traffic pays little for the tries.
#[derive(Debug, Default)]
pub struct TrainTries {
    from: usize,
    skipped: usize,
}

impl TrainTries {
    /// Whether to try it with messages of `len` bytes at the offset `at`, in `all` bytes.
    #[inline(always)]
    pub fn is_due(&self, run: &Run<'_>, (at, len, all): (usize, usize, usize)) -> bool {
        let subject = run.first.subject;
        (run.first.reply_len > 0 || subject.first() == Some(&b'$'))
            && all - at >= WORTH_IT_FROM * len
            && at >= self.from
            && run.count == 1
            && is_for_train(subject)
    }

    /// Notes a try at the offset `at`, where messages have about `len` bytes.
    #[inline]
    pub fn note(&mut self, taken: &TrainTaken, (at, len): (usize, usize)) {
        let count = usize::try_from(taken.traffic.messages).unwrap_or(usize::MAX);
        self.from = at + self.to_skip(count) * len;
    }

    /// How many messages go one by one after a train of `count`.
    #[inline]
    pub fn to_skip(&mut self, count: usize) -> usize {
        self.skipped = match count < WORTH_IT_FROM {
            true => (self.skipped * 2).clamp(SKIPPED_MIN, SKIPPED_MAX),
            false => 0,
        };
        self.skipped
    }
}

/// The only recipients of a train. They take all of its messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Way {
    Sink(Slot, SubscriptionId),
    Shards(ShardSet),
    Route(Slot, FarStream),
}

/// A way, and the subjects that are known to take it.
struct Course<'a> {
    way: Way,
    scope: Scope,
    /// The last subject that was looked up.
    subject: &'a [u8],
    /// It is sought when a second subject comes.
    branch: Option<Branch<'a>>,
    has_sought_branch: bool,
}

impl Router {
    /// Publishes the first messages of `reader`, as long as they go the way of `subject`, which is
    /// that of the first one. These may be none. `admits` says whether the session has nothing to
    /// do for a message, and pays for finding that out.
    #[inline]
    pub fn publish_train<'a>(
        &mut self,
        publisher: Publisher<'_>,
        subject: &'a [u8],
        mut reader: TrainReader<'a, impl Verbs>,
        mut admits: impl FnMut(&Message<'_>, &mut Budget) -> bool,
    ) -> TrainTaken {
        let Publisher {
            sender,
            scope,
            echo,
            memo,
        } = publisher;
        let Some(mut course) = self.course(scope, subject, memo) else {
            return TrainTaken::default();
        };
        let mut places = std::mem::take(&mut self.places);
        let mut traffic = Traffic::default();
        for (message, place) in reader.by_ref() {
            if !admits(&message, &mut self.interest.budget)
                || !course.follows(self, message.subject, memo)
            {
                break;
            }
            places.push(place);
            traffic.count(message.size());
            self.charge(price::OPERATION);
            if self.is_spent() || places.len() == MESSAGES_MAX {
                break;
            }
        }
        let train = reader.train(&places);
        let len = train.bytes.len();
        let routing = Routing {
            scope,
            publisher: sender,
            plain: true,
            echo,
            hops: 0,
        };
        if len > 0 {
            self.send_train(&course, train, (routing, traffic), memo);
        }
        if sender.origin() == Origin::Link && self.links.awaits_answers() {
            for message in train.messages() {
                self.note_answers((sender.slot(), scope.account()), &message, 1);
            }
        }
        places.clear();
        self.places = places;
        TrainTaken { len, traffic }
    }

    /// Delivers the first messages of a train from another shard, as long as they go one way.
    /// Returns their number, which may be 0.
    pub fn receive_train(&mut self, carried: &CarriedTrain<'_>, memo: &mut Memo) -> usize {
        let (train, scope) = (carried.train, carried.scope);
        let first = train.subjects().next();
        let course = first.and_then(|(subject, _)| self.course(scope, subject, memo));
        let Some(mut course) = course.filter(|it| !matches!(it.way, Way::Shards(_))) else {
            return 0;
        };
        let (mut traffic, mut count) = (Traffic::default(), 0);
        for (subject, size) in train.subjects() {
            if !course.follows(self, subject, memo) {
                break;
            }
            traffic.count(size);
            count += 1;
            self.charge(price::OPERATION);
            if self.is_spent() {
                break;
            }
        }
        let routing = Routing {
            scope,
            publisher: carried.publisher,
            plain: false,
            echo: carried.echo,
            hops: 1,
        };
        self.send_train(&course, train.beginning(count), (routing, traffic), memo);
        count
    }

    #[inline]
    fn course<'a>(
        &mut self,
        scope: Scope,
        subject: &'a [u8],
        memo: &mut Memo,
    ) -> Option<Course<'a>> {
        Some(Course {
            way: self.way_for_train(scope, subject, memo)?,
            scope,
            subject,
            branch: None,
            has_sought_branch: false,
        })
    }

    /// The way of a subject, if it is one that a train can take.
    fn way_for_train(&mut self, scope: Scope, subject: &[u8], memo: &mut Memo) -> Option<Way> {
        if !is_for_train(subject) {
            return None;
        }
        let known = self.interest.answer(scope, subject, memo)?;
        match known.answer.recipients() {
            _ if known.answer.is_filtered() => None,
            Recipients::None => None,
            &Recipients::One { slot, subscription } => {
                let takes_all =
                    self.outboxes.takes_train(slot) && !known.tallies.is_limited(subscription);
                takes_all.then_some(Way::Sink(slot, subscription))
            }
            Recipients::Shards(shards) => Some(Way::Shards(*shards)),
            Recipients::Many(fanout) => {
                let is_short = |link: &Slot| !self.links.relays() && !self.links.moving.has(*link);
                let link = fanout.only_link().filter(is_short)?;
                let exports_all =
                    |it: &OpenLink| it.terms.permissions.is_none() && it.terms.border.is_none();
                let takes_all = self.links.get(link).is_some_and(exports_all);
                takes_all.then_some(Way::Route(link, fanout.far_stream))
            }
        }
    }

    fn send_train(
        &mut self,
        course: &Course<'_>,
        train: Train<'_>,
        (routing, traffic): (Routing, Traffic),
        memo: &mut Memo,
    ) {
        match course.way {
            Way::Sink(slot, id) => {
                let key = sink_key(self.interest.subscription(id).sid.as_slice());
                self.outboxes
                    .deliver_train_to_sink(slot, (key, routing.publisher), train);
                self.interest.count_deliveries(id, train.places.len());
                self.counters.delivered.add(traffic);
            }
            Way::Shards(shards) => {
                for shard in shards.iter() {
                    self.lanes.send_train(shard, train, routing);
                }
            }
            Way::Route(link, _) => {
                self.forward_train((course, link), train, (routing, traffic), memo)
            }
        }
    }
}

impl<'a> Course<'a> {
    /// Whether the messages of a subject take the way of a self.
    #[inline(always)]
    fn follows(&mut self, router: &mut Router, subject: &'a [u8], memo: &mut Memo) -> bool {
        self.branch
            .as_ref()
            .is_some_and(|branch| branch.covers(subject))
            || same(subject, self.subject)
            || self.joins(router, subject, memo)
    }

    #[inline(never)]
    fn joins(&mut self, router: &mut Router, subject: &'a [u8], memo: &mut Memo) -> bool {
        if !std::mem::replace(&mut self.has_sought_branch, true) {
            self.branch = router.interest.branch(self.scope, self.subject);
            if self.branch.is_some_and(|branch| branch.covers(subject)) {
                return true;
            }
        }
        let is_same_way = router.way_for_train(self.scope, subject, memo) == Some(self.way);
        if is_same_way {
            self.subject = subject;
        }
        is_same_way
    }
}

#[cfg(test)]
mod tests;
