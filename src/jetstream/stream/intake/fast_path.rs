//! The fast path into a stream: plain messages (those that need no special checks), in batches.
//! *Hot path.*
//!
//! The stream's `Headroom` (how much it can certainly accept) is computed once. Messages that fit
//! are then stored until the limits must be enforced, with only the log and the duplicate window
//! updated per message. After that, consumers are notified, the acks are tied to the log position
//! that they must wait for, and the excess is removed. For most batches this happens once. With a
//! per-subject limit, it happens for every message.
//!
//! Gain: without this, `stream-publish-window` uses 36 % more CPU time.
//!
//! Invariant: clients cannot distinguish a message batch from the same messages going through
//! [`Intake::publish_checked`] one by one.

use super::{Intake, skip_unwanted};
use crate::config::Retention;
use crate::config::extensions::StreamSetting;
use crate::consumer::Moment;
use crate::failures::{self, Failures};
use crate::stream::admission::{Headroom, PlainMessage, PublishOutcome, Quota};
use crate::stream::{MessageBatch, Publication};
use trunkline_base::budget::{Meter, MeterLimit, cost};
use trunkline_base::failures::Failure;
use trunkline_base::subject::Subject;
use trunkline_log::Messages;

impl Intake<'_> {
    /// Stores a message, and queues its ack. The removals that it causes may continue in
    /// `Stream::run`.
    pub fn publish(&mut self, message: &Publication<'_>, quota: &Quota, time: Moment) {
        self.publish_plain(message, &mut std::iter::empty(), 0, quota, time);
    }

    /// Does [`Intake::publish`] for `first`, and for as many following messages as are plain,
    /// certainly fit, and total at most `max_bytes`. Returns how many it took from `rest`.
    #[inline]
    pub fn publish_plain<'m>(
        &mut self,
        first: &Publication<'m>,
        rest: &mut impl MessageBatch<'m>,
        max_bytes: u64,
        quota: &Quota,
        time: Moment,
    ) -> usize {
        self.core.time = time;
        let admitted = self.headroom(quota).and_then(|mut headroom| {
            let message = headroom.admit(first, &self.core.config.name)?;
            Some((message, headroom))
        });
        let Some((mut message, mut headroom)) = admitted else {
            self.publish_checked(first, quota);
            return 0;
        };

        headroom.cap_bytes(max_bytes);
        let mut rest = AdmittedBatch {
            batch: rest,
            headroom,
            slice_end: self.core.log.slice_end(),
            count: 0,
        };

        while self.store_until_ceiling(message, &mut rest)
            && !self.core.atomic.awaits_read()
            && let Some(next) = rest.next(&self.core.config.name, &self.core.log.meter)
        {
            message = next;
            // Prefetch once per group, starting with the first message of `rest`.
            if rest.count % Messages::PREFETCH_GROUP == 1 {
                self.prefetch_displaced(&message, &*rest.batch);
            }
        }
        rest.count
    }

    /// Prefetches the index entries for `message` and those after it, if each displaces a message
    /// on its subject.
    fn prefetch_displaced<'m>(&self, message: &PlainMessage<'m>, rest: &impl MessageBatch<'m>) {
        if self.core.limits().per_subject().is_some() {
            // A message with headers often ends the batch.
            let upcoming = rest.peek_ahead().take_while(|next| next.headers.is_empty());
            let upcoming = upcoming.map(|next| next.subject);
            let subjects = std::iter::once(message.message.subject).chain(upcoming);
            self.core
                .log
                .prefetch_first_messages(subjects.map(Subject::as_bytes));
        }
    }

    /// Returns `None` if every message needs the full checks, or more work than appending to the
    /// log.
    #[inline]
    fn headroom(&self, quota: &Quota) -> Option<Headroom> {
        let core = &*self.core;
        let admission = &*self.admission;
        // The match is exhaustive, so that every new setting must be classified here.
        let needs_checks = |setting| match setting {
            StreamSetting::RenewTtl => core.renews_ttl,
            StreamSetting::KeepLast => core.spared_before > 0,
            StreamSetting::Archive
            | StreamSetting::ConsistentReads
            | StreamSetting::Durability
            | StreamSetting::ExpectedLosses => false,
        };
        if !admission.backlog.is_empty()
            || core.atomic.awaits_read()
            || !admission.rewrites.is_empty()
            || !core.timers.schedules.is_empty()
            || StreamSetting::ALL.into_iter().any(needs_checks)
        {
            return None;
        }

        let mut headroom = self.context(quota).headroom()?;
        // A queued message uses less than twice the size that the limits count.
        headroom.cap_bytes(core.write_queue_capacity(quota.is_paced) / 2);
        Some(headroom)
    }

    /// Stores `message` and those after it until the limits must be enforced, and then enforces
    /// them. Returns whether the batch may continue.
    #[inline]
    fn store_until_ceiling<'m>(
        &mut self,
        mut message: PlainMessage<'m>,
        rest: &mut AdmittedBatch<'_, impl MessageBatch<'m>>,
    ) -> bool {
        let core = &mut *self.core;
        let admission = &mut *self.admission;
        let ceiling = core.ceiling();
        let config = &core.config;
        let now = core.time.wall;
        // `keeps_all` and `is_wanted` together are `AdmissionContext::has_interest`.
        let keeps_all = config.retention != Retention::Interest || core.damage.needs_operator();

        let mut added = 0;
        let mut last_added = None;
        let mut last_id = None;
        let mut unstored: Option<Unstored<'m>> = None;
        let may_continue = {
            let log = &mut core.log;
            let mut append_notifier = core.consumers.append_notifier(log.next_sequence());
            let mut acks = core.replies.acks(admission.acks.prefix());
            let may_continue = loop {
                let PlainMessage {
                    message: mut new_message,
                    reply,
                    id,
                } = message;
                new_message.time = log.next_timestamp(now);
                let sequence = log.next_sequence();
                let needs_ack = !reply.is_empty() && !config.no_ack;

                let mut duplicate_of = None;
                if !id.is_empty() {
                    log.meter.count(cost::NODE);
                    let window = config.duplicate_window;
                    let ids = &mut admission.ids;
                    duplicate_of = ids.find_or_insert(id, window, now, sequence, new_message.time);
                }

                if let Some(duplicate_of) = duplicate_of {
                    core.ledger.record_duplicate();
                    let duplicates = &mut unstored.get_or_insert_default().duplicates;
                    duplicates.add(new_message.subject, reply);
                    if needs_ack {
                        let outcome = PublishOutcome::Duplicate(duplicate_of);
                        let write = |bytes: &mut Vec<u8>| admission.acks.write(&outcome, bytes);
                        acks.write_other(log.end(), reply, write);
                    }
                } else {
                    let subject = new_message.subject.as_bytes();
                    let is_wanted = append_notifier.add(subject, sequence, &log.meter);
                    if is_wanted || keeps_all {
                        last_added = Some(log.append(&new_message));
                        added += 1;
                    } else {
                        let unwanted = &mut unstored.get_or_insert_default().unwanted;
                        unwanted.add(new_message.subject, reply);
                        skip_unwanted(log, &mut core.ledger, &new_message, !id.is_empty());
                    }
                    last_id = Some(id);
                    if needs_ack {
                        acks.add(reply, sequence, || log.end());
                    }
                }

                if added > ceiling.added || log.bytes() > ceiling.bytes {
                    break true;
                }
                match rest.next(&config.name, &log.meter) {
                    Some(next) => message = next,
                    None => break false,
                }
            };

            append_notifier.finish(log.next_sequence(), &log.meter);
            // No commit batch or Raft entry can end between here and the removals below, so the
            // acks also wait for those removals.
            acks.finish(log.end());
            may_continue
        };

        if let Some(unstored) = &unstored {
            let counts = &mut core.replies.failures;
            unstored.duplicates.record_as(failures::duplicate(), counts);
            unstored.unwanted.record_as(failures::no_interest(), counts);
        }
        if let Some(id) = last_id {
            id.clone_into(&mut admission.last_id);
        }
        if let Some(sequence) = last_added {
            core.enforce_limits(sequence);
        }
        may_continue
    }
}

/// The messages of a batch that were acked but not stored.
#[derive(Default)]
struct Unstored<'m> {
    duplicates: MessageCount<'m>,
    unwanted: MessageCount<'m>,
}

/// A message count, with the subject and reply subject of the last message.
#[derive(Default)]
struct MessageCount<'m> {
    count: u64,
    subject: &'m [u8],
    reply: &'m [u8],
}

impl<'m> MessageCount<'m> {
    fn add(&mut self, subject: Subject<'m>, reply: &'m [u8]) {
        self.count += 1;
        self.subject = subject.as_bytes();
        self.reply = reply;
    }

    #[cold]
    fn record_as(&self, failure: Failure, failure_counts: &mut Failures) {
        if self.count > 0 {
            let failure = failure.with_count(self.count);
            failure_counts.add(failure.with_message(self.subject, self.reply));
        }
    }
}

/// Yields the messages of a batch for as long as the stream admits them.
struct AdmittedBatch<'a, R> {
    batch: &'a mut R,
    headroom: Headroom,
    /// The work limit at which expensive messages end the batch.
    slice_end: MeterLimit,
    count: usize,
}

impl<'m, R: MessageBatch<'m>> AdmittedBatch<'_, R> {
    #[inline(always)]
    fn next(&mut self, stream: &str, meter: &Meter) -> Option<PlainMessage<'m>> {
        if meter.has_reached(self.slice_end) {
            return None;
        }
        let admitted = self.headroom.admit(&self.batch.next()?, stream);
        match admitted {
            Some(_) => self.count += 1,
            None => self.batch.put_back(),
        }
        admitted
    }
}
