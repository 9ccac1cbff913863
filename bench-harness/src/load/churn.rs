//! A connection that continuously subscribes to and unsubscribes from subjects without traffic.
//!
//! Each SUB is followed by its UNSUB, so the server's index changes twice and does not grow.

use crate::scenario::subjects::SubjectNames;
use crate::wire::Wire;

#[derive(Debug)]
pub(super) struct Churn {
    names: SubjectNames,
    per_s: f64,
    start_ns: u64,
    /// Number of SUB/UNSUB pairs sent in the current phase (warm-up or measurement).
    pairs_sent: u64,
    /// The last SID used. SIDs are unique across the run.
    last_sid: u64,
}

impl Churn {
    pub(super) fn new(names: SubjectNames, per_s: f64) -> Churn {
        Churn {
            names,
            per_s,
            start_ns: 0,
            pairs_sent: 0,
            last_sid: 0,
        }
    }

    pub(super) fn start(&mut self, now_ns: u64) {
        self.start_ns = now_ns;
        self.pairs_sent = 0;
    }

    /// When the next pair is due.
    #[expect(
        clippy::cast_precision_loss,
        clippy::cast_possible_truncation,
        clippy::cast_sign_loss,
        reason = "a day of a million a second is exact"
    )]
    pub(super) fn next_due_ns(&self) -> u64 {
        self.start_ns + ((self.pairs_sent + 1) as f64 * 1e9 / self.per_s) as u64
    }

    /// Appends the pairs that are due, up to [`MAX_BATCH_PAIRS`].
    pub(super) fn render<W: Wire>(&mut self, wire: &mut W, out: &mut Vec<u8>, now_ns: u64) {
        let mut count = 0;
        while self.next_due_ns() <= now_ns && count < MAX_BATCH_PAIRS {
            self.pairs_sent += 1;
            self.last_sid += 1;
            let pattern = self.names.unused_subject("churn", self.last_sid);
            wire.subscribe(out, self.last_sid, &pattern, None);
            wire.unsubscribe(out, self.last_sid, &pattern);
            count += 1;
        }
    }

    /// Returns the fraction of the scheduled pairs that were sent.
    #[expect(clippy::cast_precision_loss, reason = "a share for a warning")]
    pub(super) fn on_time_fraction(&self, now_ns: u64) -> f64 {
        let due = now_ns.saturating_sub(self.start_ns) as f64 / 1e9 * self.per_s;
        if due < 1.0 {
            return 1.0;
        }
        (self.pairs_sent as f64 / due).min(1.0)
    }
}

const MAX_BATCH_PAIRS: u32 = 1000;
