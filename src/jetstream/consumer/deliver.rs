//! Runs a consumer in slices: bounded units of work, between which the shard does other things.
//! Most of that work is delivery. *Hot path.*
//!
//! Redeliveries come first, and do not count against the limit on pending acks. New messages are
//! delivered by `delivery_batch`. Where a batch cannot continue, this module delivers a single
//! message, or determines why none can be delivered.

use super::config::AckPolicy;
use super::cursor::Next;
use super::delivery::ReplySubject;
use super::delivery::{Delivery, Recipients, Sequences};
use super::displaced::MessageCopy;
use super::output::Output;
use super::{
    Action, Consumer, DeliveryNumbers, Interest, LOW_MEMORY_LIMIT, Moment, Side, Status,
    ack_subject, push_output, send_end_statuses,
};
use std::ops::AddAssign;
use std::sync::Arc;
use trunkline_api::ledger::Cause;
use trunkline_base::clock::Now;
use trunkline_log::{Log, Lookup, Sequence};
use trunkline_protocols::protocol::route::delivery::tracked_len;

/// Why a slice of work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rest {
    /// More work remains. Call again in a later turn.
    More,
    /// A message is being read from a file. Call again when the read completes.
    Reading,
    /// The next message is not durable yet.
    Undurable,
    /// There is nothing to do until the next event or [`Consumer::next_time`].
    Idle,
}

impl Rest {
    /// Returns why a search of the log ended without a result.
    pub(super) fn of_search(log: &Log) -> Rest {
        if log.awaits_index() {
            Rest::Reading
        } else {
            Rest::More
        }
    }
}

/// A number of messages, and their total size as clients see them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Amount {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl Amount {
    pub(super) fn one(bytes: u64) -> Amount {
        Amount { messages: 1, bytes }
    }

    pub(super) fn reaches(self, limit: Amount) -> bool {
        self.messages >= limit.messages || self.bytes >= limit.bytes
    }
}

impl AddAssign for Amount {
    fn add_assign(&mut self, more: Amount) {
        self.messages += more.messages;
        self.bytes += more.bytes;
    }
}

/// The most that one slice delivers.
const SLICE: Amount = Amount {
    messages: 256,
    bytes: 64 * 1024,
};

/// Maximum number of pull requests that one slice examines.
const REQUESTS_PER_SLICE: usize = 2048;

/// A message that can be delivered now.
struct Candidate {
    numbers: DeliveryNumbers,
    is_again: bool,
    /// The size as the client sees it, including the ack subject.
    size: u64,
    /// A copy of the message, if a newer one has displaced it.
    copy: Option<Arc<MessageCopy>>,
}

/// The settings shared by all deliveries of a slice.
#[derive(Clone, Copy)]
pub(super) struct DeliveryFormat {
    pub(super) headers_only: bool,
    /// Whether the client's server must report when that client disconnects.
    pub(super) is_tracked: bool,
    pub(super) releases: bool,
}

impl DeliveryFormat {
    /// Returns the size of the subject, headers and payload as the client receives them.
    #[inline]
    pub(super) fn delivered_size(self, parts: [&[u8]; 3]) -> usize {
        let [subject, mut headers, payload] = parts.map(<[u8]>::len);
        if self.is_tracked {
            headers = tracked_len(headers);
        }
        let shown = if self.headers_only {
            headers_with_size(headers, payload)
        } else {
            headers + payload
        };
        subject + shown
    }

    fn push_output(
        self,
        message: &Candidate,
        to: &ReplySubject,
        pin: Option<Arc<str>>,
        outputs: &mut Vec<Output>,
    ) {
        let delivery = Delivery {
            to: Recipients::only(to),
            numbers: message.numbers,
            sequences: Sequences::only(message.numbers.stream_sequence),
            headers_only: self.headers_only,
            is_tracked: self.is_tracked,
            pin,
            releases: self.releases,
            copy: message.copy.clone(),
            removed: Vec::new(),
        };
        push_output(outputs, Action::Deliver(delivery));
    }
}

/// Why no message can be delivered now.
pub(super) enum Stop {
    /// The slice must end, for the given reason.
    Rest(Rest),
    /// There are no further messages.
    End,
    /// The limit on pending acks is reached.
    Full,
}

impl Consumer {
    /// Does one slice of work.
    pub fn run(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> Rest {
        self.progress.follow_clock(time);
        self.not_before = None;
        let prepared = match self.prepare(log) {
            Rest::Idle if !self.early_acks.is_empty() => {
                self.take_early_acks(log, time, interest, outputs)
            }
            rest => rest,
        };
        if prepared == Rest::More || !self.drop_below_floor(outputs) {
            return Rest::More;
        }
        // Requests still expire and heartbeats are still sent while `prepare` waits for a disk
        // read.
        let has_more_due = self.handle_timeouts(time, interest, outputs);
        let stop = match prepared {
            Rest::Idle if self.orders_keys() => self.deliver_in_order(time, log, interest, outputs),
            Rest::Idle => self.deliver(time, log, interest, outputs),
            rest => Stop::Rest(rest),
        };
        let rest = match stop {
            Stop::Rest(Rest::Idle) if has_more_due => Rest::More,
            Stop::Rest(rest) => rest,
            stop => {
                self.displaced.clear();
                if matches!(stop, Stop::Full) {
                    self.ask_for_acks(outputs);
                }
                let times_out = self.times_out_partial_pulls();
                if let Side::Pull(requests) = &mut self.side {
                    if matches!(stop, Stop::End) {
                        let mut ended = Vec::new();
                        requests.end_no_wait_requests(time.now, times_out, &mut ended);
                        send_end_statuses(&mut ended, outputs);
                    }
                    requests.rest();
                }
                if has_more_due { Rest::More } else { Rest::Idle }
            }
        };
        self.displaced.was_full = self.is_full();
        self.note_waiting(time.now);
        if self.dead_letters.is_none() {
            return rest;
        }
        match self.send_dead_letters(time.now, log, outputs) {
            Rest::Idle => rest,
            _ if rest == Rest::More => rest,
            own => own,
        }
    }

    /// Whether a partly filled `no_wait` pull ends with 408 instead of 404. nats-server does this
    /// for consumers whose deliveries wait for replication. In nats-server, an ephemeral consumer
    /// is not replicated unless it asks to be or its stream requires it.
    fn times_out_partial_pulls(&self) -> bool {
        let is_replicated = || match self.config.num_replicas {
            0 => self.config.is_durable() || self.terms.releases,
            asked => asked > 1,
        };
        self.terms.has_replicas && self.awaits_acks() && is_replicated()
    }

    /// Delivers with per-key ordering, and advances the search for deferred messages (those that
    /// were held back because their key was busy).
    fn deliver_in_order(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> Stop {
        let search =
            self.progress
                .maintain_keys(&self.cursor, self.terms.is_short_of_memory, log, time.now);
        let stop = self.deliver(time, log, interest, outputs);
        self.progress.raise_floor();
        let is_seeking = self.progress.keys().is_some_and(|keys| keys.is_seeking());
        match (search, stop) {
            (_, stop @ Stop::Rest(Rest::More)) => stop,
            (Rest::Reading, _) => Stop::Rest(Rest::Reading),
            _ if is_seeking => Stop::Rest(Rest::More),
            (_, stop) => stop,
        }
    }

    fn deliver(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> Stop {
        let mut done = Amount::default();
        let mut steps = REQUESTS_PER_SLICE;
        let slice = log.slice();
        if let Side::Pull(requests) = &mut self.side {
            requests.begin_slice();
        }
        loop {
            let has_receiver = match &self.side {
                Side::Pull(requests) => !requests.is_empty(),
                Side::Push(receiver) => receiver.has_room(),
            };
            if !has_receiver || self.paused_until.is_some() || self.is_forbidden() {
                return Stop::End;
            }
            let limit = Amount {
                messages: SLICE.messages - done.messages,
                bytes: SLICE.bytes - done.bytes,
            };
            let before = self.cursor.next();
            let run = self.deliver_batch(limit, time.now, log, interest, outputs);
            done += run;
            let has_searched_enough = self.cursor.next() != before && log.meter.has_reached(slice);
            if run.messages == 0 && !has_searched_enough {
                match self.deliver_one(time, log, interest, &mut steps, outputs) {
                    Ok(size) => done += Amount::one(size),
                    Err(stop) => return stop,
                }
            }
            if done.reaches(SLICE) || log.meter.has_reached(slice) {
                return Stop::Rest(Rest::More);
            }
        }
    }

    pub(super) fn format(&self) -> DeliveryFormat {
        DeliveryFormat {
            headers_only: self.config.headers_only,
            is_tracked: self.redelivery.grace.is_some(),
            releases: self.terms.releases && !self.awaits_acks(),
        }
    }

    /// Delivers the next message of any kind, and returns its size. `request_budget` is the number
    /// of requests that this slice may still examine.
    fn deliver_one(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        steps: &mut usize,
        outputs: &mut Vec<Output>,
    ) -> Result<u64, Stop> {
        let candidate = self.candidate(time, log, outputs)?;
        let format = self.format();
        let ack_pending = self.progress.pending().len();
        // `queued` decides whether a client with overflow priority is served. Such a client can
        // help with a long backlog, but not with messages that are deferred by per-key ordering.
        let queued = (candidate.numbers.pending + 1).saturating_sub(self.deferred());
        let mut ended = Vec::new();
        match &mut self.side {
            Side::Push(receiver) => {
                format.push_output(&candidate, &receiver.subject, None, outputs)
            }
            Side::Pull(requests) => {
                let size = i64::try_from(candidate.size).unwrap_or(i64::MAX);
                let has = (queued, ack_pending);
                let chosen = requests.choose(size, has, time.now, interest, steps, &mut ended);
                send_end_statuses(&mut ended, outputs);
                let request = match chosen {
                    Ok(request) => request,
                    Err(Rest::More) => return Err(Stop::Rest(Rest::More)),
                    Err(_) => return Err(Stop::End),
                };
                if let Some(pinned) = requests.pin(request, time) {
                    push_output(outputs, Action::Event(pinned));
                }
                let pin = requests.pins.as_ref().and_then(|pins| pins.id());
                format.push_output(&candidate, requests.reply(request), pin, outputs);
                requests.serve(request, size, time.now, &mut ended);
            }
        }
        self.record_delivery(&candidate, time.now, log);
        log.meter.count(self.progress.pending().price_of_growth());
        send_end_statuses(&mut ended, outputs);
        self.request_flow_control_if_half_full(candidate.size, time.now, outputs);
        Ok(candidate.size)
    }

    /// Returns the next message, if it can be delivered now.
    fn candidate(
        &mut self,
        time: Moment,
        log: &mut Log,
        outputs: &mut Vec<Output>,
    ) -> Result<Candidate, Stop> {
        loop {
            let (sequence, deliveries) = match self.progress.pending().next_redelivery() {
                Some(entry)
                    if entry.deliveries >= self.deliveries_max()
                        || self.is_dead(entry.sequence) =>
                {
                    let sequence = entry.sequence;
                    self.give_up(sequence, time.now, outputs);
                    continue;
                }
                Some(entry) => (entry.sequence, entry.deliveries),
                None => (self.next_new(time.now, log)?, 0),
            };
            let is_again = self.progress.pending().has_redeliveries();
            let numbers = |time| DeliveryNumbers {
                deliveries: u64::from(deliveries) + 1,
                stream_sequence: sequence,
                consumer_sequence: self.progress.delivered().consumer_sequence + 1,
                time,
                pending: (self.left() + self.displaced.len()).saturating_sub(u64::from(!is_again)),
            };
            let copy = self.displaced.first().filter(|(at, _)| *at == sequence);
            if let Some((_, copy)) = copy {
                let numbers = numbers(copy.time);
                let body = self.format().delivered_size(copy.parts());
                let copy = Some(Arc::clone(copy));
                return self.when_ready(numbers, body, copy, time.now);
            }
            let (numbers, body) = match log.get(sequence) {
                Lookup::Ready(message) => {
                    let parts = [message.subject, message.headers(), message.payload()];
                    (numbers(message.time), self.format().delivered_size(parts))
                }
                Lookup::Reading => return Err(Stop::Rest(Rest::Reading)),
                Lookup::Gone | Lookup::Damaged if is_again => {
                    // The stream would have reported an ordinary removal, so this message was lost
                    // with a corrupt file.
                    let why = super::Removal::Single(Cause::Damaged);
                    self.removed(sequence, why, time, outputs);
                    continue;
                }
                Lookup::Gone | Lookup::Damaged => {
                    self.progress.pass_over(sequence, &mut self.cursor);
                    self.count_undelivered(Cause::Damaged, time);
                    continue;
                }
            };
            return self.when_ready(numbers, body, None, time.now);
        }
    }

    /// Builds the candidate, unless the rate limit or the replay policy holds it back.
    fn when_ready(
        &mut self,
        numbers: DeliveryNumbers,
        body: usize,
        copy: Option<Arc<MessageCopy>>,
        now: Now,
    ) -> Result<Candidate, Stop> {
        let size = (body + numbers.subject_len(&self.ack_tokens, &self.name)) as u64;
        let paced = self
            .replay
            .ready_at(numbers.stream_sequence, numbers.time, now);
        let ready = match &self.side {
            Side::Push(receiver) => paced.max(receiver.ready_at(size, now)),
            Side::Pull(_) => paced,
        };
        if ready > now {
            self.not_before = Some(ready);
            return Err(Stop::Rest(Rest::Idle));
        }
        Ok(Candidate {
            numbers,
            is_again: self.progress.pending().has_redeliveries(),
            size,
            copy,
        })
    }

    /// Whether the limit on pending acks is reached.
    pub(super) fn is_full(&self) -> bool {
        self.pending_capacity() == 0
    }

    /// Returns how many more new messages may be delivered before one must be acked.
    #[inline]
    pub(super) fn pending_capacity(&self) -> u64 {
        if !self.awaits_acks() {
            return u64::MAX;
        }
        // A `max_ack_pending` of 0 or less means unlimited.
        let mut limit = match self.config.max_ack_pending {
            ..=0 => u64::MAX,
            limit => limit.unsigned_abs(),
        };
        if self.terms.is_short_of_memory {
            limit = limit.min(LOW_MEMORY_LIMIT as u64);
        }
        limit.saturating_sub(self.progress.pending().len() as u64)
    }

    /// Returns the next message that has not been delivered yet.
    fn next_new(&mut self, now: Now, log: &Log) -> Result<Sequence, Stop> {
        match self.orders_keys() {
            _ if self.is_full() => Err(Stop::Full),
            true => self.next_in_order(now, log),
            false => self.next_ahead(log),
        }
    }

    /// Returns the next message that the consumer has not examined yet.
    pub(super) fn next_ahead(&mut self, log: &Log) -> Result<Sequence, Stop> {
        let stored = self.cursor.peek(log);
        if let Some((sequence, copy)) = self.displaced.first()
            && (stored == Next::End || sequence < self.cursor.next())
        {
            return if copy.position > log.durable() {
                Err(Stop::Rest(Rest::Undurable))
            } else {
                Ok(sequence)
            };
        }
        match stored {
            Next::Message(sequence) if log.position_of(sequence) > log.durable() => {
                Err(Stop::Rest(Rest::Undurable))
            }
            Next::Message(sequence) => Ok(sequence),
            Next::Searching => Err(Stop::Rest(Rest::of_search(log))),
            Next::End => Err(Stop::End),
        }
    }

    fn record_delivery(&mut self, candidate: &Candidate, now: Now, log: &Log) {
        let DeliveryNumbers {
            deliveries,
            stream_sequence: sequence,
            time,
            ..
        } = candidate.numbers;
        self.activity.delivered(now);
        if candidate.copy.is_some() {
            self.displaced.remove_first();
            return self.progress.note_copy(sequence, now);
        }

        if !candidate.is_again && !self.progress.hold_key(sequence, log, now) {
            self.cursor.pass(sequence);
            self.replay.delivered(sequence, time, now);
        }
        let deliveries = u32::try_from(deliveries).unwrap_or(u32::MAX);
        let deliveries = self.awaits_acks().then_some(deliveries);
        self.progress.record_delivery(sequence, deliveries, now);
    }

    /// Charges a delivery to the receiver's flow control window, and sends a flow control request
    /// if the window is half full.
    pub(super) fn request_flow_control_if_half_full(
        &mut self,
        size: u64,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        if let Side::Push(receiver) = &mut self.side
            && let Some(question) = receiver.sent(size, now)
        {
            let to = ReplySubject::clone(&receiver.subject);
            self.send_flow_control_request(to, question, outputs);
        }
    }

    /// Sends a flow control request if the responses serve as acks and messages are pending.
    pub(super) fn ask_for_acks(&mut self, outputs: &mut Vec<Output>) {
        if self.config.ack_policy == AckPolicy::FlowControl
            && !self.progress.pending().is_empty()
            && let Side::Push(receiver) = &mut self.side
            && let Some(window) = &mut receiver.window
            && window.outstanding_request().is_none()
        {
            let question = window.ask();
            let to = ReplySubject::clone(&receiver.subject);
            self.send_flow_control_request(to, question, outputs);
        }
    }

    fn send_flow_control_request(
        &self,
        to: ReplySubject,
        question: u32,
        outputs: &mut Vec<Output>,
    ) {
        let reply = ack_subject::flow_control(&self.ack_tokens, &self.name, question).into();
        let status = Status::FlowControl;
        push_output(outputs, Action::Status { to, reply, status });
    }
}

/// Returns the size of a header block once `Nats-Msg-Size` is added to it.
fn headers_with_size(headers: usize, payload: usize) -> usize {
    const VERSION: usize = "NATS/1.0\r\n\r\n".len();
    const LINE: usize = "Nats-Msg-Size: \r\n".len();
    let digits = payload.checked_ilog10().unwrap_or(0) as usize + 1;
    headers.max(VERSION) + LINE + digits
}
