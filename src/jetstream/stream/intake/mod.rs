//! The way of a message into a stream: admission checks it, the log stores it, timers and consumers
//! hear of it, and its client gets the acknowledgement. *Hot path.*
//!
//! Invariant: messages are stored in the order in which they come. While one waits for a read, the
//! later ones wait behind it.

mod traced;

use super::admission::{
    Accepted, Batch, Checked, Declined, End, Next, Notifier, Origin, Place, Quota, Rollup, Target,
    Verdict, reply_of,
};
use super::headers::{Name, PublishHeaders, without_level};
use super::jobs::Job;
use super::request::TOO_MANY_REQUESTS;
use super::retention::Purge;
use super::{Publication, Rest, Stream};
use crate::advisory::Abandonment;
use crate::consumer::Moment;
use crate::errors::{self, ApiError};
use trunkline_base::subject::Subject;
use trunkline_log::{Filter, Removal, Sequence};

/// Tokens of a stored subject. Each may take a node of 64 bytes. nats-server has no limit.
pub(super) const STORED_TOKENS_MAX: usize = 256;

/// Messages of the backlog that one slice publishes.
const PUBLISHED_AT_ONCE: usize = 256;

impl<'a> Publication<'a> {
    /// The message with the result of a transform, if there is one and it is a subject.
    #[inline]
    pub(super) fn stored_as(&self, subject: Option<&'a [u8]>) -> Publication<'a> {
        Publication {
            subject: subject.and_then(Subject::new).unwrap_or(self.subject),
            ..*self
        }
    }
}

impl Stream {
    /// Stores a message, and answers the client. What the stream must remove for it may go on in
    /// [`Stream::run`].
    pub fn publish(&mut self, message: &Publication<'_>, quota: &Quota, time: Moment) {
        self.time = time;
        if self.is_overloaded(quota) {
            return self.refuse_busy(message);
        }
        if self.has_queue() || !self.publish_now(message, quota) {
            self.enqueue(message, quota);
        }
    }

    /// Refuses a message because too many wait for the stream. A client reads the status or the
    /// payload, so the answer has both.
    pub fn refuse_busy(&mut self, message: &Publication<'_>) {
        self.busy_refusals += 1;
        if !message.reply.is_empty() {
            let error = errors::STREAM_TOO_MANY_REQUESTS;
            let payload = self.admission.acks.refusal(&error);
            self.inform(message.reply, TOO_MANY_REQUESTS, &payload);
        }
    }

    /// How many messages it has refused as too busy since the last call.
    pub fn take_busy_refusals(&mut self) -> u64 {
        std::mem::take(&mut self.busy_refusals)
    }

    /// Bytes of the messages that wait for the end of their batch.
    pub fn batches_bytes(&self) -> usize {
        self.admission.atomic.bytes()
    }

    /// The next batch that was given up: its id, and why.
    pub fn next_abandoned_batch(&mut self) -> Option<(String, Abandonment)> {
        self.admission.atomic.next_abandoned()
    }

    /// Whether so much waits for the disk that no message is taken.
    #[inline]
    pub(super) fn is_overloaded(&self, quota: &Quota) -> bool {
        self.is_disk_behind(quota.is_paced)
            || self.jobs.awaits_read() && self.jobs.is_too_busy_for(0)
    }

    /// Whether a new message must wait behind others, or for their removals.
    #[inline]
    pub(super) fn has_queue(&self) -> bool {
        !self.admission.backlog.is_empty() || self.awaits_removals()
    }

    /// Whether a change waits for a read. The checks of a message must not see it half done.
    #[inline]
    pub(super) fn awaits_removals(&self) -> bool {
        self.jobs.awaits_read() && self.is_amid_change()
    }

    /// Adds a message to the backlog.
    pub(super) fn enqueue(&mut self, message: &Publication<'_>, quota: &Quota) {
        self.admission.backlog.quota = *quota;
        match self.admission.backlog.is_full() {
            true => self.refuse_busy(message),
            false => self.admission.backlog.push(message),
        }
    }

    /// Does one slice of the backlog.
    pub(super) fn publish_backlog(&mut self, quota: &Quota) -> Rest {
        let bytes = self.log.bytes();
        for _ in 0..PUBLISHED_AT_ONCE {
            if self.admission.backlog.is_empty() {
                return Rest::Idle;
            }
            if self.awaits_removals() {
                return Rest::Reading;
            }
            let queued = self.admission.backlog.pop().expect("it is not empty");
            let quota = quota.after(bytes, self.log.bytes());
            self.admission.backlog.quota = quota;
            let message = queued.publication();
            if !self.publish_now(&message, &quota) {
                self.admission.backlog.put_back(queued);
                return Rest::Reading;
            }
        }
        Rest::More
    }

    /// Returns `false` if the message must wait for a read.
    #[inline]
    fn publish_now(&mut self, message: &Publication<'_>, quota: &Quota) -> bool {
        let result = match self.accept(message, quota, Origin::Client) {
            // The value of a counter is worth any wait.
            Err(Declined::Unread)
                if self.config.allow_msg_counter || !self.log.files().index_has_failed() =>
            {
                return false;
            }
            result => result.map_err(Declined::into_error),
        };
        self.acknowledge(message.reply, &result);
        true
    }

    /// Ends a publish, and tells the client what has become of its message.
    #[inline]
    pub(super) fn acknowledge(&mut self, reply: &[u8], result: &Result<Accepted, ApiError>) {
        self.admission.counters.forget_values();
        if reply.is_empty() || self.config.no_ack {
            return;
        }
        let acks = &self.admission.acks;
        match result {
            Ok(Accepted::Told) => {}
            Ok(Accepted::Waiting) => self.replies.write_early(reply, b"", |_| ()),
            Ok(accepted) => {
                let write = |bytes: &mut Vec<u8>| acks.write(accepted, bytes);
                self.replies.write(self.log.end(), reply, b"", write);
            }
            Err(error) => {
                // A deposed leader would compare with an old state.
                self.log.confirm_lead();
                self.replies
                    .inform(&self.log, reply, b"", &acks.refusal(error));
            }
        }
    }

    /// Checks a message, and stores it.
    #[inline]
    pub(super) fn accept(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let stored = match origin {
            Origin::Marker => None,
            _ => self.transformed(message.subject),
        };
        self.accept_transformed(&message.stored_as(stored.as_deref()), quota, origin)
    }

    /// The subject that a message is stored under, if it is another one.
    #[inline]
    pub(super) fn transformed(&mut self, subject: Subject<'_>) -> Option<Vec<u8>> {
        let rewrites = &self.admission.rewrites;
        rewrites.stored(subject, &mut self.random, &self.log.meter)
    }

    /// [`Stream::accept`] for a message that has the subject that it is stored under.
    pub(super) fn accept_transformed(
        &mut self,
        message: &Publication<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let subject = message.subject.as_bytes();
        let is_long = subject.len() > STORED_TOKENS_MAX;
        if is_long && message.subject.tokens().nth(STORED_TOKENS_MAX).is_some() {
            let text = format_args!("subject has more than {STORED_TOKENS_MAX} tokens");
            return Err(errors::STREAM_STORE_FAILED.with(text).into());
        }
        if self.config.allow_msg_counter {
            self.admission.counters.load(&mut self.log, subject)?;
        }
        let publish_headers = match message.headers {
            [] => &PublishHeaders::NONE,
            block => &PublishHeaders::of(block),
        };
        if origin.is_client() {
            if let Some(reply) = reply_of(message, publish_headers) {
                return self.accept_fast(message, &reply, publish_headers, quota, origin);
            }
            if let Some(id) = publish_headers.get(Name::BatchId) {
                let place = self
                    .target(quota)
                    .place_in_batch(message, publish_headers)?;
                return match origin {
                    Origin::Trace => Ok(Accepted::Told),
                    _ => self.accept_atomic(message, id, &place, quota),
                };
            }
        }
        let target = self.target(quota);
        let verdict = self
            .admission
            .check(&target, message, publish_headers, origin);
        Ok(match verdict? {
            Verdict::Duplicate(first) => Accepted::Duplicate(first),
            Verdict::Store(_) if origin == Origin::Trace => Accepted::Told,
            Verdict::Store(checked) => {
                let sequence = self.store(&checked);
                match checked.value {
                    Some(value) => Accepted::Counted(sequence, value),
                    None => Accepted::Stored(sequence),
                }
            }
        })
    }

    /// The stream as the checks of a message see it.
    #[inline]
    pub(super) fn target<'a>(&'a self, quota: &'a Quota) -> Target<'a> {
        Target {
            server: &self.server,
            config: &self.config,
            damage: &self.damage,
            log: &self.log,
            schedules: &self.timers.schedules,
            consumers: &self.consumers,
            shortages: &self.shortages,
            quota,
            now: self.time.wall,
        }
    }

    /// Takes a message of an atomic batch. A refusal ends the batch.
    fn accept_atomic(
        &mut self,
        message: &Publication<'_>,
        id: &[u8],
        place: &Place,
        quota: &Quota,
    ) -> Result<Accepted, Declined> {
        let batches = &mut self.admission.atomic;
        let mut batch = batches.batch_for(&self.server, message, id, place)?;
        let result = if place.end == End::No {
            batch.add(message);
            if batches.bytes() + batch.bytes() > quota.batches {
                return Err(errors::ATOMIC_PUBLISH_TOO_MANY.into());
            }
            Ok(Accepted::Waiting)
        } else {
            batch.close(message, place.end);
            let result = self.store_batch(&batch, id, quota);
            if result != Err(Declined::Unread) {
                return result;
            }
            batch.reopen(place.end);
            result
        };
        let batches = &mut self.admission.atomic;
        batches.put(id, batch, &self.server, self.time.wall);
        result
    }

    /// Checks all messages, then stores all of them. The log writes them in one wave, so a crash
    /// does not leave a part.
    fn store_batch(
        &mut self,
        batch: &Batch,
        id: &[u8],
        quota: &Quota,
    ) -> Result<Accepted, Declined> {
        if self.config.allow_msg_counter {
            self.admission.counters.load_all(&mut self.log, batch)?;
        }
        let (target, headers) = (self.target(quota), batch.headers());
        let all = self.admission.check_atomic(&target, batch, &headers)?;
        let mut sequence = 0;
        for checked in &all {
            sequence = self.store(checked);
        }
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(id).into_owned(),
            count: all.len() as u64,
            is_duplicate: false,
        })
    }

    /// Takes a message of a fast batch. `reply` is from [`reply_of`].
    fn accept_fast(
        &mut self,
        message: &Publication<'_>,
        reply: &[u8],
        publish_headers: &PublishHeaders<'_>,
        quota: &Quota,
        origin: Origin,
    ) -> Result<Accepted, Declined> {
        let target = self.target(quota);
        let tag = target.tag_of(message, reply, publish_headers)?;
        if origin == Origin::Trace {
            return Ok(Accepted::Told);
        }
        // Before the batch moves on, the message can still wait for a read.
        let stored = Publication {
            headers: &without_level(message.headers),
            ..*message
        };
        let checked = match self.admission.check_fast(&target, &stored, publish_headers) {
            Err(Declined::Unread) => return Err(Declined::Unread),
            checked => checked.map_err(Declined::into_error),
        };
        let original = self.admission.original(&target, publish_headers);
        let mut batch = self.admission.fast.batch_for(&self.server, message, &tag)?;
        let to = if self.config.no_ack {
            b""
        } else {
            message.reply
        };
        let (replies, log) = (&mut self.replies, &self.log);
        let client = &mut Notifier { replies, log, to };
        let next = match self.admission.fast.advance(&mut batch, &tag, client) {
            Some(next) => next,
            None => {
                let stored = checked.map(|checked| self.store(&checked));
                let (replies, log) = (&mut self.replies, &self.log);
                let client = &mut Notifier { replies, log, to };
                let batches = &self.admission.fast;
                batches.settle(&mut batch, &tag, stored, original, client)?
            }
        };
        let (sequence, is_duplicate) = match next {
            Next::Open => {
                let batches = &mut self.admission.fast;
                batches.put(tag.batch, batch, &self.server, self.time.wall);
                return Ok(Accepted::Told);
            }
            Next::Over => (batch.stored, false),
            Next::Duplicate(first) => (first, true),
        };
        Ok(Accepted::Batch {
            sequence,
            id: String::from_utf8_lossy(tag.batch).into_owned(),
            count: batch.last,
            is_duplicate,
        })
    }

    /// Stores a message, and does what follows from it.
    fn store(&mut self, checked: &Checked<'_>) -> Sequence {
        let new = checked.message();
        let (subject, publish_headers) = (new.subject.as_bytes(), checked.publish_headers);
        let (copy, sequence) = match checked.is_wanted {
            true => {
                let rewrites = &self.admission.rewrites;
                let copy = rewrites.republished(new.subject, &mut self.random, &self.log);
                (copy, self.log.append(&new))
            }
            // Followers learn an id only from its message.
            false if self.log.is_replicated() && publish_headers.has(Name::Id) => {
                let sequence = self.log.append(&new);
                self.log.remove(sequence, Removal::Plain);
                (None, sequence)
            }
            // The client is answered as if it were stored, and removed at once.
            false => (None, self.log.skip_at(new.time)),
        };
        let window = self.config.duplicate_window;
        self.admission.note_stored(checked, sequence, window);
        if checked.is_wanted {
            if let Some(lifetime) = checked.lifetime {
                self.timers.lifetimes.insert(sequence, new.time, lifetime);
            }
            self.consumers.appended(subject, sequence, &self.log.meter);
            self.make_room(sequence);
        }
        if let Some(rollup) = checked.rollup {
            let filter = match rollup {
                Rollup::Subject => Filter::only(subject),
                Rollup::All => Filter::all(),
            };
            self.begin(Job::Purge(Box::new(Purge::before(sequence, filter))));
        }
        if let Some(scheduler) = checked.ends {
            // The schedule has published its last message, or a client ends it.
            let purge = Purge::before(sequence + 1, Filter::only(scheduler));
            self.begin(Job::Purge(Box::new(purge)));
        }
        if checked.is_wanted {
            let schedules = &mut self.timers.schedules;
            match checked.has_schedule {
                true => schedules.begin(&self.log, sequence, &new, self.time.wall),
                false => schedules.supersede(&self.log, subject, publish_headers),
            }
        }
        if let Some(copy) = copy {
            let stream = &self.config.name;
            copy.send(&mut self.replies, &self.log, stream, &new, sequence);
        }
        sequence
    }
}
