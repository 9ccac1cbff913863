//! Plain acks that come one after the other. *Hot path.*
//!
//! Each takes its message out of the pending ones. The floor, the progress log and the stream hear
//! once of each range of sequences. An ack that finds no pending message takes the general way.
//!
//! Gain: `stream-consume-ack` takes 84 % more processor time without it.

use super::config::AckPolicy;
use super::progress::AckedRange;
use super::{ClientAck, Consumer, Interest, Moment, Output, PlainAck};
use trunkline_base::clock::Now;
use trunkline_log::Log;

impl Consumer {
    /// Does what [`Consumer::handle_ack`] does for each of these acks.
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
            let is_usual = is_explicit
                && self.early_acks.is_empty()
                && !(may_be_superseded && self.is_superseded(&ack.numbers()));
            let taken = is_usual.then(|| self.progress.take_acked(sequence));
            let Some((entry, next)) = taken.flatten() else {
                self.settle_range(range.take(), true, time.now, outputs);
                let ack = ClientAck {
                    numbers: ack.numbers(),
                    body: b"",
                    reply: ack.reply,
                };
                self.handle_ack(&ack, log, time, interest, outputs);
                continue;
            };
            if self.sampling.0 > 0 {
                self.sample(&entry, time.now, outputs);
            }
            self.progress.answer_when_durable(ack.reply, time.now);
            match &mut range {
                Some(range) => {
                    let before = range.join(next);
                    self.settle_range(before, false, time.now, outputs);
                }
                None => range = Some(next),
            }
        }
        self.settle_range(range, true, time.now, outputs);
    }

    #[inline]
    fn settle_range(
        &mut self,
        range: Option<AckedRange>,
        is_last: bool,
        now: Now,
        outputs: &mut Vec<Output>,
    ) {
        if let Some(range) = range {
            self.activity.seen(now);
            self.activity.acked(now);
            let (first, last) = self.progress.settle_range(range, is_last, now);
            self.release(first, last, outputs);
        }
    }
}
