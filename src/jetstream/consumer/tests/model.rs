//! A naive model of a consumer. It uses plain collections, and searches and counts from scratch
//! every time.

use crate::consumer::config::AckPolicy;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

#[derive(Clone, Debug)]
pub(super) struct Settings {
    pub(super) ack_policy: AckPolicy,
    /// The letters of the subjects that match.
    pub(super) filter: Vec<char>,
    pub(super) max_deliver: u32,
    pub(super) max_ack_pending: usize,
    /// The ack wait in milliseconds, by delivery count. The last one applies to all further
    /// deliveries.
    pub(super) waits: Vec<u64>,
    pub(super) is_push: bool,
}

/// A message that was delivered and not acknowledged.
#[derive(Clone, Copy, Debug)]
pub(super) struct Unacked {
    consumer_sequence: u64,
    deliveries: u32,
    /// When the ack wait or delay expires.
    due: u64,
    is_queued: bool,
}

#[derive(Clone, Debug)]
pub(super) struct Request {
    pub(super) id: usize,
    pub(super) messages: i64,
    pub(super) expires: Option<u64>,
    pub(super) no_wait: bool,
    pub(super) has_got_some: bool,
    pub(super) is_heard: bool,
}

/// A delivery as the client sees it: request, stream sequence, consumer sequence, deliveries,
/// pending.
pub(super) type Seen = (usize, u64, u64, u64, u64);

/// The state that survives a crash.
#[derive(Clone, Debug)]
pub(super) struct Memory {
    next: u64,
    /// The last message of each subject. `lasts_end` is the end of their range.
    lasts: Vec<u64>,
    lasts_end: u64,
    pending: BTreeMap<u64, Unacked>,
    given_up: BTreeSet<u64>,
    delivered: (u64, u64),
    floor: (u64, u64),
}

#[derive(Clone, Debug)]
pub(super) struct Model {
    pub(super) settings: Settings,
    /// Indexed by sequence, with `None` for removed messages.
    pub(super) messages: Vec<Option<char>>,
    memory: Memory,
    /// The state as of the last record.
    noted: Memory,
    queue: VecDeque<u64>,
    pub(super) requests: VecDeque<Request>,
    pub(super) is_listening: bool,
    pub(super) now: u64,
    pub(super) seen: Vec<Seen>,
    /// The requests that have ended, each with its status code.
    pub(super) ended: Vec<(usize, u16)>,
}

impl Model {
    /// Starts at `start`, or else with the last message of each subject.
    pub(super) fn new(
        settings: Settings,
        messages: Vec<Option<char>>,
        start: Option<u64>,
    ) -> Model {
        let end = messages.len() as u64 + 1;
        let mut lasts: BTreeMap<char, u64> = BTreeMap::new();
        for (letter, sequence) in messages.iter().zip(1..) {
            if let Some(letter) = letter.filter(|letter| settings.filter.contains(letter)) {
                lasts.insert(letter, sequence);
            }
        }
        let mut lasts: Vec<u64> = lasts.into_values().collect();
        lasts.sort_unstable();
        let next = start.unwrap_or_else(|| lasts.first().copied().unwrap_or(end));
        if start.is_some() {
            lasts.clear();
        }
        let memory = Memory {
            next,
            lasts_end: if lasts.is_empty() { 0 } else { end },
            lasts,
            pending: BTreeMap::new(),
            given_up: BTreeSet::new(),
            delivered: (0, next - 1),
            floor: (0, next - 1),
        };
        Model {
            settings,
            messages,
            noted: memory.clone(),
            memory,
            queue: VecDeque::new(),
            requests: VecDeque::new(),
            is_listening: false,
            now: 0,
            seen: Vec::new(),
            ended: Vec::new(),
        }
    }

    fn matches(&self, sequence: u64) -> bool {
        let message = self.messages.get(place(sequence)).copied().flatten();
        message.is_some_and(|letter| self.settings.filter.contains(&letter))
    }

    /// Returns the messages that await their first delivery.
    fn left(&self) -> Vec<u64> {
        let from = self.memory.next.max(self.memory.lasts_end);
        let rest = (from..=self.messages.len() as u64).filter(|sequence| self.matches(*sequence));
        self.memory.lasts.iter().copied().chain(rest).collect()
    }

    /// Delivered, ack floor, pending acks, redelivered, waiting, pending.
    pub(super) fn counts(&self) -> ((u64, u64), (u64, u64), usize, u64, usize, u64) {
        let memory = &self.memory;
        let mut delivered = memory.delivered;
        if delivered.1 == 0 {
            delivered.1 = memory.next - 1;
        }
        let again = memory
            .pending
            .values()
            .filter(|unacked| unacked.deliveries > 1);
        let redelivered = (again.count() + memory.given_up.len()) as u64;
        (
            delivered,
            memory.floor,
            memory.pending.len(),
            if self.settings.max_deliver == 1 {
                0
            } else {
                redelivered
            },
            self.requests.len(),
            self.left().len() as u64,
        )
    }

    pub(super) fn needs(&self, sequence: u64) -> bool {
        self.left().contains(&sequence)
            || self.memory.pending.contains_key(&sequence)
            || self.memory.given_up.contains(&sequence)
    }

    fn move_floor(&mut self) {
        self.memory.floor = match self.memory.pending.first_key_value() {
            Some((sequence, first)) => (first.consumer_sequence - 1, sequence - 1),
            None => self.memory.delivered,
        };
    }

    fn take_out(&mut self, sequence: u64) -> bool {
        let was_first = self.memory.pending.keys().next() == Some(&sequence);
        let was_pending = self.memory.pending.remove(&sequence).is_some();
        self.queue.retain(|queued| *queued != sequence);
        if was_first {
            self.move_floor();
        }
        was_pending
    }

    pub(super) fn remove(&mut self, sequence: u64) {
        self.messages[place(sequence)] = None;
        self.memory.given_up.remove(&sequence);
        self.memory.lasts.retain(|last| *last != sequence);
        self.end_lasts();
        self.take_out(sequence);
    }

    fn end_lasts(&mut self) {
        if self.memory.lasts.is_empty() && self.memory.lasts_end > 0 {
            self.memory.next = self.memory.lasts_end;
            self.memory.lasts_end = 0;
        }
    }

    /// Handles an ack or a termination. Returns whether it is confirmed.
    pub(super) fn settle(&mut self, sequence: u64, delivery: u64) -> bool {
        if sequence >= self.memory.next {
            return false;
        }
        if self.settings.ack_policy == AckPolicy::All {
            self.memory.given_up = self.memory.given_up.split_off(&(sequence + 1));
            if sequence > self.memory.floor.1 {
                let settled = self.memory.pending.range(..=sequence).next_back();
                let consumer_sequence = settled.map_or(0, |(_, last)| last.consumer_sequence);
                let delivery = delivery.min(self.memory.delivered.0);
                let floor = self.memory.floor.0.max(consumer_sequence).max(delivery);
                self.memory.floor = (floor, sequence);
                self.memory.pending = self.memory.pending.split_off(&(sequence + 1));
                self.queue.retain(|queued| *queued > sequence);
            }
            return true;
        }
        self.take_out(sequence);
        self.memory.given_up.remove(&sequence);
        true
    }

    fn wait(&self, deliveries: u32) -> u64 {
        let step = (deliveries as usize).min(self.settings.waits.len()) - 1;
        self.settings.waits[step]
    }

    pub(super) fn nak(&mut self, sequence: u64, delay: u64) {
        if self.memory.pending.contains_key(&sequence) {
            if delay > 0 {
                self.queue.retain(|queued| *queued != sequence);
                let due = self.now + delay;
                self.memory
                    .pending
                    .entry(sequence)
                    .and_modify(|unacked| (unacked.due, unacked.is_queued) = (due, false));
            } else {
                self.again(sequence);
            }
        }
    }

    pub(super) fn progress(&mut self, sequence: u64) {
        let is_waiting = |unacked: &&Unacked| !unacked.is_queued;
        if let Some(unacked) = self.memory.pending.get(&sequence).filter(is_waiting) {
            let due = self.now + self.wait(unacked.deliveries);
            self.memory
                .pending
                .entry(sequence)
                .and_modify(|unacked| unacked.due = due);
        }
    }

    fn again(&mut self, sequence: u64) {
        let unacked = self
            .memory
            .pending
            .get_mut(&sequence)
            .expect("it is pending");
        if unacked.deliveries >= self.settings.max_deliver {
            self.take_out(sequence);
            self.memory.given_up.insert(sequence);
        } else if !std::mem::replace(&mut unacked.is_queued, true) {
            self.queue.push_back(sequence);
        }
    }

    pub(super) fn request(&mut self, request: Request) {
        let left = (self.left().len() + self.queue.len()) as i64;
        let heard = self.requests.iter().filter(|request| request.is_heard);
        let wanted: i64 = heard.map(|request| request.messages).sum();
        if request.no_wait && left == 0 && request.expires.is_none() {
            return self.ended.push((request.id, 404));
        }
        if request.no_wait && left > 0 && left < wanted {
            return self.ended.push((request.id, 408));
        }
        self.requests.push_back(request);
    }

    /// Does everything that can be done now.
    pub(super) fn run(&mut self) {
        let now = self.now;
        let is_due = |unacked: &Unacked| !unacked.is_queued && unacked.due <= now;
        let pending = self
            .memory
            .pending
            .iter()
            .filter(|(_, unacked)| is_due(unacked));
        for sequence in pending.map(|(sequence, _)| *sequence).collect::<Vec<_>>() {
            self.again(sequence);
        }
        let has_expired = |request: &Request| request.expires.is_some_and(|expires| expires <= now);
        // While the limit on pending acks is reached, the expiry of one request ends all no-wait
        // requests.
        let is_blocked = self.is_full() && self.queue.is_empty();
        let has_timer = self.requests.iter().any(has_expired);
        let expired = self.requests.iter().filter(|request| has_expired(request));
        self.ended.extend(expired.map(|request| (request.id, 408)));
        self.requests.retain(|request| !has_expired(request));
        if self.deliver() || is_blocked && has_timer {
            let ends = |request: &Request| {
                request.no_wait && (request.expires.is_none() || request.has_got_some)
            };
            let ended = self.requests.iter().filter(|request| ends(request));
            self.ended.extend(ended.map(|request| (request.id, 404)));
            self.requests.retain(|request| !ends(request));
        }
    }

    /// Whether the limit on pending acks is reached.
    fn is_full(&self) -> bool {
        let expects_acks = self.settings.ack_policy != AckPolicy::None;
        expects_acks && self.memory.pending.len() >= self.settings.max_ack_pending
    }

    /// Delivers what it can. Returns whether it ran out of messages or requests.
    fn deliver(&mut self) -> bool {
        loop {
            let has_receiver = if self.settings.is_push {
                self.is_listening
            } else {
                !self.requests.is_empty()
            };
            if !has_receiver {
                return true;
            }
            let is_again = !self.queue.is_empty();
            let expects_acks = self.settings.ack_policy != AckPolicy::None;
            if !is_again && self.is_full() {
                return false;
            }
            let left = self.left();
            let Some(sequence) = self.queue.front().or_else(|| left.first()).copied() else {
                self.memory.next = self.memory.next.max(self.messages.len() as u64 + 1);
                return true;
            };
            let mut to = usize::MAX;
            if !self.settings.is_push {
                while self
                    .requests
                    .front()
                    .is_some_and(|request| !request.is_heard)
                {
                    self.requests.pop_front();
                }
                let Some(mut request) = self.requests.pop_front() else {
                    if !is_again && self.memory.lasts.is_empty() {
                        self.memory.next = sequence;
                    }
                    return true;
                };
                to = request.id;
                request.messages -= 1;
                request.has_got_some = true;
                if request.messages > 0 {
                    self.requests.push_back(request);
                }
            }
            self.memory.delivered.0 += 1;
            self.memory.delivered.1 = self.memory.delivered.1.max(sequence);
            let mut deliveries = 1;
            if is_again {
                self.queue.pop_front();
                deliveries += self.memory.pending[&sequence].deliveries;
            } else {
                self.memory.next = sequence + 1;
                self.memory.lasts.retain(|last| *last != sequence);
                self.end_lasts();
            }
            if expects_acks {
                let due = self.now + self.wait(deliveries);
                let new = Unacked {
                    consumer_sequence: self.memory.delivered.0,
                    deliveries,
                    due,
                    is_queued: false,
                };
                let unacked = self.memory.pending.entry(sequence).or_insert(new);
                unacked.deliveries = deliveries;
                unacked.due = due;
                unacked.is_queued = false;
            } else {
                self.memory.floor = self.memory.delivered;
            }
            let pending = self.left().len() as u64;
            self.seen.push((
                to,
                sequence,
                self.memory.delivered.0,
                deliveries.into(),
                pending,
            ));
        }
    }

    pub(super) fn note(&mut self) {
        self.noted = self.memory.clone();
    }

    /// Reverts to the last record. The messages are unaffected.
    pub(super) fn crash(&mut self) {
        self.memory = self.noted.clone();
        self.queue.clear();
        self.requests.clear();
        self.is_listening = false;
        let exists = |sequence: &u64| self.messages[place(*sequence)].is_some();
        let memory = &mut self.memory;
        let before = memory.pending.len();
        memory.pending.retain(|sequence, _| exists(sequence));
        memory.given_up.retain(exists);
        let are_gone = memory.pending.len() < before;
        // The last-per-subject list is rebuilt. Subjects with newer messages are omitted.
        let settings = &self.settings;
        let messages = &self.messages;
        let is_last = |sequence: &u64| {
            let letter = messages[place(*sequence)];
            let newer = &messages[place(*sequence) + 1..];
            letter.is_some_and(|letter| settings.filter.contains(&letter))
                && !newer.contains(&letter)
        };
        let rest = memory.next..memory.lasts_end;
        memory.lasts = rest.filter(is_last).collect();
        if let Some(first) = memory.lasts.first() {
            memory.next = *first;
        }
        for unacked in memory.pending.values_mut() {
            unacked.is_queued = false;
        }
        self.end_lasts();
        if are_gone {
            self.move_floor();
        }
    }
}

/// Returns the index of a message in `messages`.
pub(super) fn place(sequence: u64) -> usize {
    usize::try_from(sequence).expect("few messages") - 1
}
