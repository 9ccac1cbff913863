//! Runs a consumer in slices: bounded units of work, between which the shard does other things.
//! Most of that work is delivery. *Hot path.*
//!
//! Redeliveries come first, and do not count against the limit on pending acks. New messages are
//! delivered by `delivery_batch`. Where a batch cannot continue, this module delivers a single
//! message, or determines why none can be delivered.

use super::config::AckPolicy;
use super::cursor::PeekResult;
use super::delivery::{Delivery, Recipients, ReplySubject, Sequences};
use super::displaced::MessageCopy;
use super::output::Output;
use super::requests::PendingCounts;
use super::{
    Action, Consumer, DeliveryMetadata, DeliveryMode, Interest, LOW_MEMORY_LIMIT, Moment, Status,
    ack_subject, push_output,
};
use std::ops::AddAssign;
use std::sync::Arc;
use trunkline_api::ledger::Cause;
use trunkline_base::clock::MonoTime;
use trunkline_log::{Log, Lookup, Sequence};
use trunkline_protocols::protocol::route::delivery::tracked_len;

/// Why a slice of work ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RunState {
    /// More work remains. Call again in a later turn.
    MoreWork,
    /// A message is being read from a file. Call again when the read completes.
    Reading,
    /// The next message is not durable yet.
    AwaitingSync,
    /// There is nothing to do until the next event or [`Consumer::next_deadline`].
    Idle,
}

impl RunState {
    /// Returns why a search of the log ended without a result.
    pub(super) fn after_search(log: &Log) -> RunState {
        if log.awaits_index() {
            RunState::Reading
        } else {
            RunState::MoreWork
        }
    }
}

/// A number of messages, and their total size as clients see them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct BatchSize {
    pub(super) messages: u64,
    pub(super) bytes: u64,
}

impl BatchSize {
    pub(super) fn one(bytes: u64) -> BatchSize {
        BatchSize { messages: 1, bytes }
    }

    pub(super) fn reaches(self, limit: BatchSize) -> bool {
        self.messages >= limit.messages || self.bytes >= limit.bytes
    }
}

impl AddAssign for BatchSize {
    fn add_assign(&mut self, other: BatchSize) {
        self.messages += other.messages;
        self.bytes += other.bytes;
    }
}

/// The most that one slice delivers.
const SLICE_LIMIT: BatchSize = BatchSize {
    messages: 256,
    bytes: 64 * 1024,
};

/// Maximum number of pull requests that one slice examines.
const REQUESTS_PER_SLICE: usize = 2048;

/// A message that can be delivered now.
struct Candidate {
    numbers: DeliveryMetadata,
    is_redelivery: bool,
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
    pub(super) releases_on_send: bool,
}

impl DeliveryFormat {
    /// Returns the size of the subject, headers and payload as the client receives them.
    #[inline]
    pub(super) fn delivered_size(self, parts: [&[u8]; 3]) -> usize {
        let [subject, mut headers, payload] = parts.map(<[u8]>::len);
        if self.is_tracked {
            headers = tracked_len(headers);
        }
        let body_len = if self.headers_only {
            headers_with_size(headers, payload)
        } else {
            headers + payload
        };
        subject + body_len
    }

    /// Builds a delivery of stored messages in this format.
    #[inline]
    pub(super) fn delivery(
        self,
        recipients: Recipients,
        numbers: DeliveryMetadata,
        sequences: Sequences,
        pin: Option<Arc<str>>,
    ) -> Delivery {
        Delivery {
            recipients,
            numbers,
            sequences,
            headers_only: self.headers_only,
            is_tracked: self.is_tracked,
            pin,
            releases_on_send: self.releases_on_send,
            copy: None,
            removed_copies: Vec::new(),
        }
    }
}

impl Candidate {
    fn to_action(
        &self,
        format: DeliveryFormat,
        to: &ReplySubject,
        pin: Option<Arc<str>>,
    ) -> Action {
        let sequences = Sequences::single(self.numbers.stream_sequence);
        let mut delivery = format.delivery(Recipients::single(to), self.numbers, sequences, pin);
        delivery.copy = self.copy.clone();
        Action::Deliver(delivery)
    }
}

/// Why no message can be delivered now.
pub(super) enum StopReason {
    /// The slice must end, for the given reason.
    Yield(RunState),
    /// There are no further messages.
    NoMessages,
    /// The limit on pending acks is reached.
    MaxAckPending,
}

impl Consumer {
    /// Does one slice of work.
    pub fn run(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> RunState {
        self.progress.update_clock(time);
        self.not_before = None;

        // Finish the work that must precede any delivery.
        let mut prepare_state = self.prepare(log);
        if prepare_state == RunState::Idle && !self.early_acks.is_empty() {
            prepare_state = self.process_early_acks(log, time, interest, outputs);
        }
        if prepare_state == RunState::MoreWork || !self.drop_below_floor(outputs) {
            return RunState::MoreWork;
        }

        // Requests still expire and heartbeats are still sent while `prepare` waits for a disk
        // read.
        let has_more_due = self.handle_timeouts(time, interest, outputs);

        let stop = match prepare_state {
            RunState::Idle if self.orders_keys() => {
                self.deliver_in_order(time, log, interest, outputs)
            }
            RunState::Idle => self.deliver(time, log, interest, outputs),
            state => StopReason::Yield(state),
        };
        let mut state = self.finish_deliveries(stop, time.now, outputs);
        if state == RunState::Idle && has_more_due {
            state = RunState::MoreWork;
        }
        self.displaced.was_full = self.is_full();
        self.update_waiting(time.now);

        if self.dead_letters.is_some() {
            let dead_letter_state = self.send_dead_letters(time.now, log, outputs);
            if dead_letter_state != RunState::Idle && state != RunState::MoreWork {
                return dead_letter_state;
            }
        }
        state
    }

    /// Acts on the reason for which a slice's deliveries stopped.
    #[inline]
    fn finish_deliveries(
        &mut self,
        stop: StopReason,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) -> RunState {
        match stop {
            StopReason::Yield(state) => return state,
            StopReason::MaxAckPending => self.request_acks(outputs),
            StopReason::NoMessages => {}
        }

        // Copies are kept only for clients that keep up, and these accept nothing more.
        self.displaced.clear();

        let times_out = self.times_out_partial_pulls();
        if let DeliveryMode::Pull(requests) = &mut self.mode {
            if matches!(stop, StopReason::NoMessages) {
                requests.end_no_wait_requests(now, times_out, outputs);
            }
            requests.mark_idle();
        }
        RunState::Idle
    }

    /// Whether a partly filled `no_wait` pull ends with 408 instead of 404. nats-server does this
    /// for consumers whose deliveries wait for replication. In nats-server, an ephemeral consumer
    /// is not replicated unless it asks to be or its stream requires it.
    fn times_out_partial_pulls(&self) -> bool {
        let is_replicated = match self.config.num_replicas {
            0 => self.config.is_durable() || self.context.releases_on_ack,
            replicas => replicas > 1,
        };
        self.context.has_replicas && self.awaits_acks() && is_replicated
    }

    /// Delivers with per-key ordering, and advances the search for deferred messages (those that
    /// were held back because their key was busy).
    fn deliver_in_order(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> StopReason {
        let is_short_of_memory = self.context.is_short_of_memory;
        let search = self
            .progress
            .maintain_keys(&self.cursor, is_short_of_memory, log, time.now);
        let stop = self.deliver(time, log, interest, outputs);
        self.progress.raise_floor();

        // An unfinished search may find more to deliver, so the consumer is not idle yet.
        if matches!(stop, StopReason::Yield(RunState::MoreWork)) {
            stop
        } else if search == RunState::Reading {
            StopReason::Yield(RunState::Reading)
        } else if self.progress.keys().is_some_and(|keys| keys.is_refilling()) {
            StopReason::Yield(RunState::MoreWork)
        } else {
            stop
        }
    }

    /// Delivers messages until the slice is used up or none can be delivered.
    fn deliver(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) -> StopReason {
        let mut delivered = BatchSize::default();
        let mut request_budget = REQUESTS_PER_SLICE;
        let slice_end = log.slice_end();
        if let DeliveryMode::Pull(requests) = &mut self.mode {
            requests.start_slice();
        }

        loop {
            let has_receiver = match &self.mode {
                DeliveryMode::Pull(requests) => !requests.is_empty(),
                DeliveryMode::Push(receiver) => receiver.has_capacity(),
            };
            if !has_receiver || self.paused_until.is_some() || self.is_forbidden() {
                return StopReason::NoMessages;
            }

            let limit = BatchSize {
                messages: SLICE_LIMIT.messages - delivered.messages,
                bytes: SLICE_LIMIT.bytes - delivered.bytes,
            };
            let cursor_before = self.cursor.next();
            let batch = self.deliver_batch(limit, time.now, log, interest, outputs);
            delivered += batch;

            // After an empty batch, deliver a single message, or find out why there is none.
            let is_slice_used_up =
                self.cursor.next() != cursor_before && log.meter.has_reached(slice_end);
            if batch.messages == 0 && !is_slice_used_up {
                match self.deliver_one(time, log, interest, &mut request_budget, outputs) {
                    Ok(size) => delivered += BatchSize::one(size),
                    Err(stop) => return stop,
                }
            }

            if delivered.reaches(SLICE_LIMIT) || log.meter.has_reached(slice_end) {
                return StopReason::Yield(RunState::MoreWork);
            }
        }
    }

    pub(super) fn delivery_format(&self) -> DeliveryFormat {
        DeliveryFormat {
            headers_only: self.config.headers_only,
            is_tracked: self.redelivery.grace.is_some(),
            releases_on_send: self.context.releases_on_ack && !self.awaits_acks(),
        }
    }

    /// Delivers the next message of any kind, and returns its size. `request_budget` is the number
    /// of requests that this slice may still examine.
    fn deliver_one(
        &mut self,
        time: Moment,
        log: &mut Log,
        interest: &mut dyn Interest,
        request_budget: &mut usize,
        outputs: &mut Vec<Output>,
    ) -> Result<u64, StopReason> {
        let candidate = self.next_candidate(time, log, outputs)?;
        let format = self.delivery_format();

        match &mut self.mode {
            DeliveryMode::Push(receiver) => {
                let action = candidate.to_action(format, &receiver.subject, None);
                push_output(outputs, action);
            }
            DeliveryMode::Pull(requests) => {
                // `counts` decides whether a client with overflow priority is served. Such a client
                // can help with a long backlog, but not with messages that are deferred by per-key
                // ordering.
                let deferred = self.progress.keys().map_or(0, |keys| keys.deferred());
                let counts = PendingCounts {
                    pending: (candidate.numbers.pending + 1).saturating_sub(deferred),
                    ack_pending: self.progress.pending().len(),
                };
                let size = i64::try_from(candidate.size).unwrap_or(i64::MAX);
                let key =
                    requests.choose(size, counts, time.now, interest, request_budget, outputs)?;
                if let Some(pinned) = requests.pin(key, time) {
                    push_output(outputs, Action::Event(pinned));
                }

                let action = candidate.to_action(format, requests.reply(key), requests.pin_id());
                push_output(outputs, action);
                requests.serve(key, size, time.now, outputs);
            }
        }

        self.record_delivery(&candidate, time.now, log);
        log.meter.count(self.progress.pending().growth_cost());
        self.request_flow_control_if_half_full(candidate.size, time.now, outputs);
        Ok(candidate.size)
    }

    /// Returns the next message, if it can be delivered now.
    fn next_candidate(
        &mut self,
        time: Moment,
        log: &mut Log,
        outputs: &mut Vec<Output>,
    ) -> Result<Candidate, StopReason> {
        loop {
            let (sequence, deliveries) = match self.progress.pending().next_redelivery() {
                Some(entry)
                    if entry.deliveries >= self.max_deliveries()
                        || self.is_dead_letter(entry.sequence) =>
                {
                    self.give_up(entry.sequence, time.now, outputs);
                    continue;
                }
                Some(entry) => (entry.sequence, entry.deliveries),
                None => (self.next_new(time.now, log)?, 0),
            };

            let is_redelivery = self.progress.pending().has_redeliveries();
            let metadata_at = |time| DeliveryMetadata {
                deliveries: u64::from(deliveries) + 1,
                stream_sequence: sequence,
                consumer_sequence: self.progress.delivered().consumer_sequence + 1,
                time,
                pending: (self.remaining() + self.displaced.len())
                    .saturating_sub(u64::from(!is_redelivery)),
            };

            if let Some((copy_seq, copy)) = self.displaced.first()
                && copy_seq == sequence
            {
                let numbers = metadata_at(copy.time);
                let body_len = self.delivery_format().delivered_size(copy.parts());
                let copy = Some(Arc::clone(copy));
                return self.candidate_if_ready(numbers, body_len, copy, time.now);
            }

            match log.get(sequence) {
                Lookup::Ready(message) => {
                    let numbers = metadata_at(message.time);
                    let parts = [message.subject, message.headers(), message.payload()];
                    let body_len = self.delivery_format().delivered_size(parts);
                    return self.candidate_if_ready(numbers, body_len, None, time.now);
                }
                Lookup::Reading => return Err(StopReason::Yield(RunState::Reading)),
                Lookup::NotFound | Lookup::Damaged if is_redelivery => {
                    // The stream would have reported an ordinary removal, so this message was lost
                    // with a corrupt file.
                    let removal = super::Removal::Single(Cause::Damaged);
                    self.handle_removal(sequence, removal, time, outputs);
                }
                Lookup::NotFound | Lookup::Damaged => {
                    self.progress.skip_unreadable(sequence, &mut self.cursor);
                    self.count_undelivered(Cause::Damaged, time);
                }
            }
        }
    }

    /// Builds the candidate, unless the rate limit or the replay policy holds it back.
    fn candidate_if_ready(
        &mut self,
        numbers: DeliveryMetadata,
        body_len: usize,
        copy: Option<Arc<MessageCopy>>,
        now: MonoTime,
    ) -> Result<Candidate, StopReason> {
        let size = (body_len + numbers.subject_len(&self.ack_tokens, &self.name)) as u64;
        let replay_at = self
            .replay
            .ready_at(numbers.stream_sequence, numbers.time, now);
        let ready_at = match &self.mode {
            DeliveryMode::Push(receiver) => replay_at.max(receiver.ready_at(size, now)),
            DeliveryMode::Pull(_) => replay_at,
        };
        if ready_at > now {
            self.not_before = Some(ready_at);
            return Err(StopReason::Yield(RunState::Idle));
        }

        Ok(Candidate {
            numbers,
            is_redelivery: self.progress.pending().has_redeliveries(),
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
        if self.context.is_short_of_memory {
            limit = limit.min(LOW_MEMORY_LIMIT as u64);
        }
        limit.saturating_sub(self.progress.pending().len() as u64)
    }

    /// Returns the next message that has not been delivered yet.
    fn next_new(&mut self, now: MonoTime, log: &Log) -> Result<Sequence, StopReason> {
        if self.is_full() {
            Err(StopReason::MaxAckPending)
        } else if self.orders_keys() {
            self.next_in_order(now, log)
        } else {
            self.next_from_cursor(log)
        }
    }

    /// Returns the next message that the consumer has not examined yet.
    pub(super) fn next_from_cursor(&mut self, log: &Log) -> Result<Sequence, StopReason> {
        let peeked = self.cursor.peek(log);

        // A copy goes first if it precedes the cursor's next stored message.
        if let Some((sequence, copy)) = self.displaced.first()
            && (peeked == PeekResult::End || sequence < self.cursor.next())
        {
            return if copy.position > log.durable() {
                Err(StopReason::Yield(RunState::AwaitingSync))
            } else {
                Ok(sequence)
            };
        }

        match peeked {
            PeekResult::Message(sequence)
                if log.position_of(sequence) > self.deliverable_end(log) =>
            {
                Err(StopReason::Yield(RunState::AwaitingSync))
            }
            PeekResult::Message(sequence) => Ok(sequence),
            PeekResult::Searching => Err(StopReason::Yield(RunState::after_search(log))),
            PeekResult::End => Err(StopReason::NoMessages),
        }
    }

    fn record_delivery(&mut self, candidate: &Candidate, now: MonoTime, log: &Log) {
        let sequence = candidate.numbers.stream_sequence;
        self.activity.record_delivery(now);
        if candidate.copy.is_some() {
            self.displaced.remove_first();
            return self.progress.record_copy_delivery(sequence, now);
        }

        // A redelivered or deferred message is already behind the cursor.
        if !candidate.is_redelivery && !self.progress.acquire_key(sequence, log, now) {
            self.cursor.advance(sequence);
            self.replay
                .record_delivery(sequence, candidate.numbers.time, now);
        }

        let deliveries = u32::try_from(candidate.numbers.deliveries).unwrap_or(u32::MAX);
        let deliveries = self.awaits_acks().then_some(deliveries);
        self.progress.record_delivery(sequence, deliveries, now);
    }

    /// Charges a delivery to the receiver's flow control window, and sends a flow control request
    /// if the window is half full.
    pub(super) fn request_flow_control_if_half_full(
        &mut self,
        size: u64,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        if let DeliveryMode::Push(receiver) = &mut self.mode
            && let Some(request_id) = receiver.record_sent(size, now)
        {
            let subject = ReplySubject::clone(&receiver.subject);
            self.send_flow_control_request(subject, request_id, outputs);
        }
    }

    /// Sends a flow control request if the responses serve as acks and messages are pending.
    pub(super) fn request_acks(&mut self, outputs: &mut Vec<Output>) {
        if self.config.ack_policy == AckPolicy::FlowControl
            && !self.progress.pending().is_empty()
            && let DeliveryMode::Push(receiver) = &mut self.mode
            && let Some(window) = &mut receiver.window
            && window.outstanding_request().is_none()
        {
            let request_id = window.start_request();
            let subject = ReplySubject::clone(&receiver.subject);
            self.send_flow_control_request(subject, request_id, outputs);
        }
    }

    fn send_flow_control_request(
        &self,
        to: ReplySubject,
        request_id: u32,
        outputs: &mut Vec<Output>,
    ) {
        let reply = ack_subject::flow_control(&self.ack_tokens, &self.name, request_id).into();
        let status = Status::FlowControl;
        push_output(outputs, Action::Status { to, reply, status });
    }
}

/// Returns the size of a header block once `Nats-Msg-Size` is added to it.
fn headers_with_size(headers_len: usize, payload_len: usize) -> usize {
    const EMPTY_HEADERS_LEN: usize = "NATS/1.0\r\n\r\n".len();
    const SIZE_HEADER_LEN: usize = "Nats-Msg-Size: \r\n".len();
    let digits = payload_len.checked_ilog10().unwrap_or(0) as usize + 1;
    headers_len.max(EMPTY_HEADERS_LEN) + SIZE_HEADER_LEN + digits
}
