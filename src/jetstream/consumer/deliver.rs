//! Runs a consumer in slices: bounded units of work, between which the shard does other things.
//! Most of that work is delivery. *Hot path.*
//!
//! Redeliveries come first, and do not count against the limit on pending acks. New messages are
//! delivered by `delivery_batch`. Where a batch cannot continue, this module delivers a single
//! message, or determines why none can be delivered.

use super::config::AckPolicy;
use super::cursor::PeekResult;
use super::delivery::ReplySubject;
use super::delivery::{Delivery, Recipients, Sequences};
use super::displaced::MessageCopy;
use super::output::Output;
use super::requests::PendingCounts;
use super::{
    Action, Consumer, DeliveryMetadata, DeliveryMode, Interest, LOW_MEMORY_LIMIT, Moment, Status,
    ack_subject, push_output, send_end_statuses,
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

    fn push_output(
        self,
        message: &Candidate,
        subject: &ReplySubject,
        pin: Option<Arc<str>>,
        outputs: &mut Vec<Output>,
    ) {
        let delivery = Delivery {
            recipients: Recipients::single(subject),
            numbers: message.numbers,
            sequences: Sequences::single(message.numbers.stream_sequence),
            headers_only: self.headers_only,
            is_tracked: self.is_tracked,
            pin,
            releases_on_send: self.releases_on_send,
            copy: message.copy.clone(),
            removed_copies: Vec::new(),
        };
        push_output(outputs, Action::Deliver(delivery));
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
        let prepare_state = match self.prepare(log) {
            RunState::Idle if !self.early_acks.is_empty() => {
                self.process_early_acks(log, time, interest, outputs)
            }
            state => state,
        };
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
        let state = match stop {
            StopReason::Yield(RunState::Idle) if has_more_due => RunState::MoreWork,
            StopReason::Yield(state) => state,
            stop => {
                self.displaced.clear();
                if matches!(stop, StopReason::MaxAckPending) {
                    self.request_acks(outputs);
                }
                let times_out = self.times_out_partial_pulls();
                if let DeliveryMode::Pull(requests) = &mut self.mode {
                    if matches!(stop, StopReason::NoMessages) {
                        let mut ended = Vec::new();
                        requests.end_no_wait_requests(time.now, times_out, &mut ended);
                        send_end_statuses(&mut ended, outputs);
                    }
                    requests.mark_idle();
                }
                if has_more_due {
                    RunState::MoreWork
                } else {
                    RunState::Idle
                }
            }
        };
        self.displaced.was_full = self.is_full();
        self.update_waiting(time.now);
        if self.dead_letters.is_none() {
            return state;
        }
        match self.send_dead_letters(time.now, log, outputs) {
            RunState::Idle => state,
            _ if state == RunState::MoreWork => state,
            dead_letter_state => dead_letter_state,
        }
    }

    /// Whether a partly filled `no_wait` pull ends with 408 instead of 404. nats-server does this
    /// for consumers whose deliveries wait for replication. In nats-server, an ephemeral consumer
    /// is not replicated unless it asks to be or its stream requires it.
    fn times_out_partial_pulls(&self) -> bool {
        let is_replicated = || match self.config.num_replicas {
            0 => self.config.is_durable() || self.context.releases_on_ack,
            replicas => replicas > 1,
        };
        self.context.has_replicas && self.awaits_acks() && is_replicated()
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
        let search = self.progress.maintain_keys(
            &self.cursor,
            self.context.is_short_of_memory,
            log,
            time.now,
        );
        let stop = self.deliver(time, log, interest, outputs);
        self.progress.raise_floor();
        let is_refilling = self.progress.keys().is_some_and(|keys| keys.is_refilling());
        match (search, stop) {
            (_, stop @ StopReason::Yield(RunState::MoreWork)) => stop,
            (RunState::Reading, _) => StopReason::Yield(RunState::Reading),
            _ if is_refilling => StopReason::Yield(RunState::MoreWork),
            (_, stop) => stop,
        }
    }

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
        let ack_pending = self.progress.pending().len();
        // `queued` decides whether a client with overflow priority is served. Such a client can
        // help with a long backlog, but not with messages that are deferred by per-key ordering.
        let queued = (candidate.numbers.pending + 1).saturating_sub(self.deferred_count());
        let mut ended = Vec::new();
        match &mut self.mode {
            DeliveryMode::Push(receiver) => {
                format.push_output(&candidate, &receiver.subject, None, outputs)
            }
            DeliveryMode::Pull(requests) => {
                let size = i64::try_from(candidate.size).unwrap_or(i64::MAX);
                let backlog = PendingCounts {
                    pending: queued,
                    ack_pending,
                };
                let chosen = requests.choose(
                    size,
                    backlog,
                    time.now,
                    interest,
                    request_budget,
                    &mut ended,
                );
                send_end_statuses(&mut ended, outputs);
                let request = match chosen {
                    Ok(request) => request,
                    Err(RunState::MoreWork) => return Err(StopReason::Yield(RunState::MoreWork)),
                    Err(_) => return Err(StopReason::NoMessages),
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
        log.meter.count(self.progress.pending().growth_cost());
        send_end_statuses(&mut ended, outputs);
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
                    let sequence = entry.sequence;
                    self.give_up(sequence, time.now, outputs);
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
            let copy = self
                .displaced
                .first()
                .filter(|(copy_seq, _)| *copy_seq == sequence);
            if let Some((_, copy)) = copy {
                let metadata_at = metadata_at(copy.time);
                let body_len = self.delivery_format().delivered_size(copy.parts());
                let copy = Some(Arc::clone(copy));
                return self.candidate_if_ready(metadata_at, body_len, copy, time.now);
            }
            let (metadata_at, body_len) = match log.get(sequence) {
                Lookup::Ready(message) => {
                    let parts = [message.subject, message.headers(), message.payload()];
                    (
                        metadata_at(message.time),
                        self.delivery_format().delivered_size(parts),
                    )
                }
                Lookup::Reading => return Err(StopReason::Yield(RunState::Reading)),
                Lookup::NotFound | Lookup::Damaged if is_redelivery => {
                    // The stream would have reported an ordinary removal, so this message was lost
                    // with a corrupt file.
                    let removal = super::Removal::Single(Cause::Damaged);
                    self.handle_removal(sequence, removal, time, outputs);
                    continue;
                }
                Lookup::NotFound | Lookup::Damaged => {
                    self.progress.skip_unreadable(sequence, &mut self.cursor);
                    self.count_undelivered(Cause::Damaged, time);
                    continue;
                }
            };
            return self.candidate_if_ready(metadata_at, body_len, None, time.now);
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
        let DeliveryMetadata {
            deliveries,
            stream_sequence: sequence,
            time,
            ..
        } = candidate.numbers;
        self.activity.record_delivery(now);
        if candidate.copy.is_some() {
            self.displaced.remove_first();
            return self.progress.record_copy_delivery(sequence, now);
        }

        if !candidate.is_redelivery && !self.progress.acquire_key(sequence, log, now) {
            self.cursor.advance(sequence);
            self.replay.record_delivery(sequence, time, now);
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
        subject: ReplySubject,
        request_id: u32,
        outputs: &mut Vec<Output>,
    ) {
        let reply = ack_subject::flow_control(&self.ack_tokens, &self.name, request_id).into();
        let status = Status::FlowControl;
        push_output(
            outputs,
            Action::Status {
                to: subject,
                reply,
                status,
            },
        );
    }
}

/// Returns the size of a header block once `Nats-Msg-Size` is added to it.
fn headers_with_size(headers_len: usize, payload_len: usize) -> usize {
    const EMPTY_HEADERS_LEN: usize = "NATS/1.0\r\n\r\n".len();
    const SIZE_HEADER_LEN: usize = "Nats-Msg-Size: \r\n".len();
    let digits = payload_len.checked_ilog10().unwrap_or(0) as usize + 1;
    headers_len.max(EMPTY_HEADERS_LEN) + SIZE_HEADER_LEN + digits
}
