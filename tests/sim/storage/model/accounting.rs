//! Compares the server's ledgers with what the clients have sent and heard.
//!
//! Each step has bounds. At rest the bounds meet, except where no client can know the outcome: for
//! a publish without a reply subject, and for an ack that races with a removal. In a cluster, a new
//! leader begins new counts, so those of two rests are compared only if the leader has stayed.

use super::consumer::{Consumer, Policy};
use super::picture::Picture;
use super::shown::{Compared, Shown, exactly, total, within};
use super::stream::{Message, Record, Retention};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline::base::clock::MonoTime;
use trunkline::jetstream::ledger::{Cause, ConsumerLedger, LostWork, StreamLedger};

/// A consumer's lost work is on a healthy disk after a second, and one more pause of the run.
const STORED_AFTER: Duration = Duration::from_millis(1_100);

/// The clients' counts of publishes and of the stream's answers, in this life of the server.
#[derive(Debug, Default)]
pub(in crate::storage) struct StreamTally {
    pub(in crate::storage) sent: u64,
    /// Single publishes without a reply subject.
    pub(in crate::storage) silent: u64,
    pub(super) accepted: u64,
    pub(super) duplicates: u64,
    pub(in crate::storage) purged: u64,
    pub(in crate::storage) deleted: u64,
}

/// The clients' record of a consumer's deliveries and acks. The sets have sequences.
#[derive(Debug, Default)]
pub(super) struct ConsumerTally {
    pub(super) deliveries: u64,
    pub(super) redeliveries: u64,
    pub(super) acked: BTreeSet<u64>,
    pub(super) terminated: BTreeSet<u64>,
    /// Acknowledged or terminated after a delivery of this life, so the server cannot ignore it.
    pub(super) finished: BTreeSet<u64>,
}

/// The lost work that the stream or one consumer has shown.
#[derive(Debug, Default)]
pub(in crate::storage) struct Losses {
    shown: u64,
    changed_at: MonoTime,
    /// No later server may show less.
    stored: u64,
}

/// A stream at its last rest.
#[derive(Debug)]
pub(super) struct Rested {
    shown: Shown,
    last: u64,
    /// By name, the deliveries that clients had got from each consumer.
    deliveries: BTreeMap<String, u64>,
}

impl Losses {
    pub(in crate::storage) fn mark_stored(&mut self) {
        self.stored = self.shown;
    }

    fn follow(&mut self, lost: &LostWork, now: MonoTime) -> Compared {
        if total(lost) != self.shown {
            self.shown = total(lost);
            self.changed_at = now;
        }
        within("stored lost work", self.shown, self.stored..)
    }
}

/// A removed message with the possible causes, apart from its consumers.
struct Gone<'a> {
    message: &'a Message,
    by_order: bool,
    by_limit: bool,
}

impl Record {
    /// After a failure of its disk, a stream is loaded again and begins new counts.
    fn counts_whole_life(&self) -> bool {
        self.is_exact && !self.context.disks_fail
    }

    fn may_remove(&self, cause: Cause) -> bool {
        let limits = &self.limits;
        match cause {
            Cause::Released => limits.retention != Retention::Limits,
            Cause::Unwanted | Cause::Abandoned => limits.retention == Retention::Interest,
            Cause::MaxMsgs => limits.max_messages.is_some() && !limits.discards_new,
            Cause::MaxBytes => limits.max_bytes.is_some(),
            Cause::MaxMsgsPerSubject => limits.max_per_subject.is_some(),
            Cause::MaxAge => limits.max_age.is_some(),
            Cause::Ttl => self.config["allow_msg_ttl"] == true,
            Cause::Rollup => self.config["allow_rollup_hdrs"] == true,
            Cause::Purged | Cause::Deleted => !self.removals.is_empty(),
            Cause::InactiveThreshold | Cause::Damaged | Cause::MaxDeliver | Cause::Origin => false,
        }
    }

    fn may_lose(&self, cause: Cause) -> bool {
        let is_loss = match cause {
            Cause::MaxMsgs | Cause::MaxBytes | Cause::MaxAge => true,
            Cause::MaxMsgsPerSubject => self.limits.retention != Retention::Limits,
            _ => false,
        };
        is_loss && self.may_remove(cause)
    }

    /// Checks what holds after each step.
    pub(in crate::storage) fn compare_bounds(&mut self, shown: &Shown) -> Compared {
        self.bound_stream(&shown.stream)?;
        let now = self.context.now;
        self.losses.follow(&shown.stream.lost, now)?;

        for index in 0..self.consumers.len() {
            let Some((name, counts)) = shown.consumers.get_key_value(&self.consumers[index].name)
            else {
                continue;
            };
            self.bound_consumer(&self.consumers[index], counts)
                .and_then(|()| self.consumers[index].losses.follow(&counts.lost, now))
                .map_err(|text| format!("{name}: {text}"))?;
        }
        Ok(())
    }

    fn bound_stream(&self, shown: &StreamLedger) -> Compared {
        let tally = &self.tally;
        if !self.is_fed {
            let publishes = shown.accepted + shown.duplicates;
            within("publishes", publishes, ..=tally.sent)?;
        }
        if !self.context.may_skip {
            exactly("skipped", shown.skipped, 0)?;
        }
        if self.counts_whole_life() {
            within("accepted", shown.accepted, tally.accepted..)?;
            within("duplicates", shown.duplicates, tally.duplicates..)?;
        }

        for cause in Cause::ALL.into_iter().filter(|it| !self.may_remove(*it)) {
            exactly(cause, shown.removed.get(cause), 0)?;
        }
        for lost in shown.lost.entries() {
            // Other streams lose only what their deleted consumers have lost.
            let is_possible = match (self.limits.retention, lost.cause) {
                (_, Cause::Origin) => self.context.may_skip,
                (Retention::WorkQueue, cause) => self.may_lose(cause),
                (_, Cause::MaxDeliver) => self.consumers.iter().any(|it| it.plan.max_deliver > 0),
                (_, cause) => self.may_lose(cause) && !self.consumers.is_empty(),
            };
            if !is_possible {
                return Err(format!("the model has no {lost:?}"));
            }
        }
        Ok(())
    }

    fn bound_consumer(&self, consumer: &Consumer, shown: &ConsumerLedger) -> Compared {
        let Consumer { plan, tally, .. } = consumer;
        exactly("skipped", shown.skipped, 0)?;
        within(
            "terminated",
            shown.terminated,
            ..=tally.terminated.len() as u64,
        )?;
        if plan.policy == Policy::Explicit {
            within(
                "acknowledged",
                shown.acknowledged,
                ..=tally.acked.len() as u64,
            )?;
        }
        // After a crash or a failover, a late ack makes earlier deliveries pending again.
        let is_first_life = self.is_exact && self.context.life.number == 0;
        if let Some(most) = plan.max_ack_pending.filter(|_| is_first_life) {
            within("pending", shown.pending, ..=most)?;
        }
        if plan.max_deliver == 0 {
            exactly("given_up", shown.given_up, 0)?;
        }
        if self.counts_whole_life() {
            within("deliveries", shown.deliveries, tally.deliveries..)?;
        }

        for cause in Cause::ALL.into_iter().filter(|it| !self.may_remove(*it)) {
            exactly(cause, shown.removed.get(cause), 0)?;
        }
        for lost in shown.lost.entries() {
            let is_given_up =
                lost.cause == Cause::MaxDeliver && plan.max_deliver > 0 && !plan.has_dead_letters;
            if !(is_given_up || self.may_lose(lost.cause)) {
                return Err(format!("the model has no {lost:?}"));
            }
        }
        Ok(())
    }

    /// The picture is current, and has passed its own checks.
    pub(in crate::storage) fn compare_at_rest(
        &mut self,
        shown: &Shown,
        picture: &Picture,
    ) -> Compared {
        self.compare_growth(shown, picture)?;
        let gone = self.gone(picture);
        self.compare_stream(&shown.stream, picture, &gone)?;
        for (index, counts) in &picture.consumers {
            let consumer = &self.consumers[*index];
            let name = &consumer.name;
            let own = shown
                .consumers
                .get(name)
                .ok_or("a consumer has no ledger")?;
            exactly("waiting", own.waiting, counts.pending)
                .and_then(|()| self.compare_consumer(consumer, own, &gone))
                .and_then(|()| self.compare_losses(consumer, own, picture, &gone))
                .map_err(|text| format!("{name}: {text}"))?;
        }

        self.losses.mark_stored();
        for Consumer { losses, .. } in &mut self.consumers {
            if self.context.now.since(losses.changed_at) >= STORED_AFTER {
                losses.mark_stored();
            }
        }
        Ok(())
    }

    /// Compares what one leader has counted since the last rest.
    fn compare_growth(&mut self, shown: &Shown, picture: &Picture) -> Compared {
        let consumers = self.consumers.iter();
        let now = Rested {
            shown: shown.clone(),
            last: picture.state.last,
            deliveries: consumers
                .map(|it| (it.name.clone(), it.tally.deliveries))
                .collect(),
        };
        let before = self.rested.replace(now);
        let has_stayed = |it: &Rested| it.shown.stream.since == shown.stream.since;
        let Some(before) = before.filter(|it| has_stayed(it) && !self.context.may_skip) else {
            return Ok(());
        };
        let accepted = shown.stream.accepted - before.shown.stream.accepted;
        if self.config["mirror"].is_null() {
            exactly(
                "newly accepted",
                accepted,
                picture.state.last.saturating_sub(before.last),
            )?;
        }

        for consumer in &self.consumers {
            let [old, new] = [&before.shown, shown].map(|it| it.consumers.get(&consumer.name));
            if let Some((old, new)) = old.zip(new) {
                let heard = consumer.tally.deliveries - before.deliveries[&consumer.name];
                within("new deliveries", new.deliveries - old.deliveries, heard..)?;
            }
        }
        Ok(())
    }

    /// By sequence, the messages that a client has seen and the stream no longer has.
    fn gone(&self, picture: &Picture) -> BTreeMap<u64, Gone<'_>> {
        let missing = self
            .seen
            .keys()
            .filter(|at| !picture.messages.contains_key(at));
        let gone = missing.map(|&sequence| {
            let gone = Gone {
                message: self.message_at(sequence),
                by_order: self.may_be_ordered_away(sequence),
                by_limit: self.may_be_beyond_limits(sequence, picture.state.last),
            };
            (sequence, gone)
        });
        gone.collect()
    }

    /// The messages that were stored and removed before any client saw them.
    fn unseen(&self, picture: &Picture) -> u64 {
        picture.state.last.saturating_sub(self.seen.len() as u64)
    }

    fn compare_stream(
        &self,
        shown: &StreamLedger,
        picture: &Picture,
        gone: &BTreeMap<u64, Gone<'_>>,
    ) -> Compared {
        let tally = &self.tally;
        exactly("held", shown.held, picture.messages.len() as u64)?;
        if self.counts_whole_life() && !self.is_fed {
            within(
                "accepted",
                shown.accepted,
                tally.accepted..=tally.accepted + tally.silent,
            )?;
            within(
                "duplicates",
                shown.duplicates,
                tally.duplicates..=tally.duplicates + tally.silent,
            )?;
            exactly("purged", shown.removed.get(Cause::Purged), tally.purged)?;
            exactly("deleted", shown.removed.get(Cause::Deleted), tally.deleted)?;
        }
        if self.limits.retention != Retention::WorkQueue {
            return Ok(());
        }

        let mut least = 0;
        let mut most = self.unseen(picture);
        for (sequence, gone) in gone.iter().filter(|(_, it)| it.by_limit) {
            let is_acked = self.consumers.iter().any(|it| it.may_release(*sequence));
            least += u64::from(!gone.by_order && !is_acked);
            most += 1;
        }
        within("lost", total(&shown.lost), least..=most)
    }

    fn compare_consumer(
        &self,
        consumer: &Consumer,
        shown: &ConsumerLedger,
        gone: &BTreeMap<u64, Gone<'_>>,
    ) -> Compared {
        let Consumer { plan, tally, .. } = consumer;
        if !self.counts_whole_life() {
            return Ok(());
        }
        within("redeliveries", shown.redeliveries, tally.redeliveries..)?;
        // A delivery may be counted and not sent, if its message is removed meanwhile.
        if gone.is_empty() && shown.removed.total() == 0 {
            exactly("deliveries", shown.deliveries, tally.deliveries)?;
        }
        // A stop takes back the deliveries that it has not sent, but their messages stay pending.
        if gone.is_empty() && shown.removed.total() == 0 && self.context.life.number == 0 {
            exactly("redeliveries", shown.redeliveries, tally.redeliveries)?;
        }
        if plan.max_deliver > 0 {
            return Ok(());
        }

        let is_spared = |at: &&u64| gone.get(at).is_none_or(|it| !it.by_order && !it.by_limit);
        let finished = || tally.finished.iter().filter(is_spared);
        let without =
            |other: &BTreeSet<u64>| finished().filter(|at| !other.contains(at)).count() as u64;
        within(
            "finished",
            shown.acknowledged + shown.terminated,
            finished().count() as u64..,
        )?;
        within(
            "acknowledged",
            shown.acknowledged,
            without(&tally.terminated)..,
        )?;
        match plan.policy {
            Policy::Explicit => within("terminated", shown.terminated, without(&tally.acked)..),
            // The ack of a later message may have come first.
            Policy::All | Policy::None => Ok(()),
        }
    }

    fn compare_losses(
        &self,
        consumer: &Consumer,
        shown: &ConsumerLedger,
        picture: &Picture,
        gone: &BTreeMap<u64, Gone<'_>>,
    ) -> Compared {
        let may_overwrite =
            self.limits.retention == Retention::Limits && self.limits.max_per_subject.is_some();
        let counts_all =
            self.counts_whole_life() && consumer.plan.policy != Policy::None && !may_overwrite;
        let mut least = 0;
        let mut most = self.unseen(picture);
        for (sequence, gone) in gone
            .iter()
            .filter(|(_, it)| it.by_limit && consumer.wants(it.message))
        {
            // A crash may have taken the losses of an earlier life from the count.
            let was_owed = gone.message.life == self.context.life.number
                && consumer.has_existed(gone.message.tick);
            least += u64::from(
                counts_all && was_owed && !gone.by_order && !consumer.is_done_with(*sequence),
            );
            most += 1;
        }

        within("lost", total(&shown.lost), least..)?;
        // Clients cannot know how often a message was sent, but none may go without a word.
        let is_explicit = consumer.plan.policy == Policy::Explicit;
        if is_explicit && !consumer.plan.has_dead_letters && shown.waiting + shown.pending == 0 {
            let all = picture.messages.iter();
            let wanted = all.filter(|(_, number)| consumer.wants(&self.messages[**number]));
            let given_up = wanted.filter(|(sequence, _)| !consumer.has_acked(**sequence));
            within("given up", total(&shown.lost), given_up.count() as u64..)?;
        }
        let removed = shown
            .lost
            .entries()
            .iter()
            .filter(|it| it.cause != Cause::MaxDeliver);
        within(
            "lost to limits",
            removed.map(|it| it.messages).sum(),
            ..=most,
        )
    }
}
