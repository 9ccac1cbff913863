//! Plain acks that come one after the other. *Hot path.*
//!
//! Each takes its message out of the pending ones. The floor, the progress log and the stream hear
//! once of each range of sequences. An ack that finds no pending message takes the general way.
//!
//! Gain: `stream-consume-ack` takes 84 % more processor time without it.

use super::config::AckPolicy;
use super::{ClientAck, Consumer, Interest, Moment, Output, PlainAck};
use trunkline_base::clock::Now;
use trunkline_log::{Log, Sequence};

/// Messages that have left the pending ones, first to last.
#[derive(Clone, Copy)]
struct Acked {
    first: Sequence,
    last: Sequence,
    /// Whether the log knows that they were delivered.
    are_known: bool,
}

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
        let may_be_superseded = self.orders_keys() && self.pending.redelivered() > 0;
        let mut range: Option<Acked> = None;
        for ack in acks {
            let sequence = ack.sequence;
            let is_usual = is_explicit
                && self.early_acks.is_empty()
                && !(may_be_superseded && self.is_superseded(&ack.numbers()));
            let Some(entry) = is_usual.then(|| self.pending.remove(sequence)).flatten() else {
                self.settle_last_range(range.take(), time.now, outputs);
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
            self.progress_log.answer(ack.reply, time.now);
            match &mut range {
                Some(range) if range.last + 1 == sequence && range.are_known == entry.is_known => {
                    range.last = sequence;
                }
                _ => {
                    let before = range.replace(Acked {
                        first: sequence,
                        last: sequence,
                        are_known: entry.is_known,
                    });
                    self.settle_range(before, time.now, outputs);
                }
            }
        }
        self.settle_last_range(range, time.now, outputs);
    }

    #[inline]
    fn settle_last_range(&mut self, range: Option<Acked>, now: Now, outputs: &mut Vec<Output>) {
        self.settle_range(range, now, outputs);
        if range.is_some() {
            self.move_floor_of_keys();
        }
    }

    #[inline]
    fn settle_range(&mut self, range: Option<Acked>, now: Now, outputs: &mut Vec<Output>) {
        if let Some(range) = range {
            self.activity.seen(now);
            self.activity.acked(now);
            self.range_left_pending(range.first, range.last, range.are_known, now);
            if self.given_up.overlaps(range.first, range.last) {
                for sequence in range.first..=range.last {
                    self.forget_given_up(sequence, now);
                }
            }
            self.release(range.first, range.last, outputs);
        }
    }
}
