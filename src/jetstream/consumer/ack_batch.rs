//! A fast path for consecutive plain acks (`+ACK`, `+OK` or an empty body). *Hot path.*
//!
//! Each ack removes its message from the pending set, but the ack floor, the progress log and the
//! stream are updated only once per range of sequences. An ack that matches no pending message
//! takes the general path.
//!
//! Gain: without this path, the `stream-consume-ack` benchmark uses 84 % more CPU time.

use super::config::AckPolicy;
use super::progress::AckedRange;
use super::{ClientAck, Consumer, Interest, Moment, Output, PlainAck};
use trunkline_base::clock::MonoTime;
use trunkline_log::Log;

impl Consumer {
    /// Equivalent to calling [`Consumer::handle_ack`] for each of `acks`.
    #[inline]
    pub fn handle_plain_acks<'a>(
        &mut self,
        acks: impl Iterator<Item = PlainAck<'a>>,
        log: &Log,
        time: Moment,
        interest: &mut dyn Interest,
        outputs: &mut Vec<Output>,
    ) {
        let is_explicit = self.config.ack_policy == AckPolicy::Explicit;
        let may_be_superseded = self.orders_keys() && self.progress.pending().redelivered() > 0;

        let mut range: Option<AckedRange> = None;
        for ack in acks {
            let sequence = ack.sequence;
            let use_fast_path = is_explicit
                && self.early_acks.is_empty()
                && log.may_have_time(sequence, ack.time) == Some(true)
                && !(may_be_superseded && self.is_superseded(&ack.numbers()));
            let removed = use_fast_path.then(|| self.progress.take_acked(sequence));
            let Some((entry, next_range)) = removed.flatten() else {
                // The general path must see the effects of the earlier acks.
                self.settle_range(range.take(), true, time.now, outputs);
                let ack = ClientAck {
                    numbers: ack.numbers(),
                    body: b"",
                    reply: ack.reply,
                };
                self.handle_ack(&ack, log, time, interest, outputs);
                continue;
            };

            if self.sampling.percent > 0 {
                self.sample(&entry, ack.numbers().consumer_sequence, time.now, outputs);
            }
            self.progress.confirm_when_durable(ack.reply, time.now);

            match &mut range {
                Some(range) => {
                    let finished_range = range.join(next_range);
                    self.settle_range(finished_range, false, time.now, outputs);
                }
                None => range = Some(next_range),
            }
        }
        self.settle_range(range, true, time.now, outputs);
    }

    /// Updates the ack floor, the progress log and the stream for a range of acked sequences.
    /// `is_last` is set if no further range follows on the fast path.
    #[inline]
    fn settle_range(
        &mut self,
        range: Option<AckedRange>,
        is_last: bool,
        now: MonoTime,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(range) = range {
            self.activity.record_use(now);
            self.activity.record_ack(now);
            let (first, last) = self.progress.settle_range(range, is_last, now);
            self.release(first, last, outputs);
        }
    }
}
