//! Applies the same random operations to `Pending` and to a plain map. They must agree, whether a
//! message is in the ring or was evicted from it.

use crate::consumer::pending::{AckWaits, Pending, Timer, Unacked, nanos};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::rng::Rng;
use trunkline_log::Sequence;

const WAIT: Duration = Duration::from_millis(400);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Naive {
    consumer_sequence: u64,
    deliveries: u32,
    wait: Timer,
    is_due: bool,
    is_known: bool,
}

impl Naive {
    fn of(entry: &Unacked) -> Naive {
        Naive {
            consumer_sequence: entry.consumer_sequence,
            deliveries: entry.deliveries,
            wait: entry.timer,
            is_due: entry.is_due(),
            is_known: entry.was_ever_recorded,
        }
    }

    fn deadline(&self) -> Option<MonoTime> {
        let point = |at: i64| MonoTime::from_duration(Duration::from_nanos(at.cast_unsigned()));
        match self.wait {
            _ if self.is_due => None,
            Timer::Since(since) => Some(point(since).after(WAIT)),
            Timer::Until(until) => Some(point(until)),
        }
    }
}

struct Both {
    pending: Pending,
    model: BTreeMap<Sequence, Naive>,
    news: BTreeSet<Sequence>,
    waits: AckWaits,
    now: MonoTime,
    next: Sequence,
    delivered: u64,
}

impl Both {
    fn deliver(&mut self, gap: u64, count: u64) {
        let first = self.next + gap;
        let number = self.delivered + 1;
        for at in 0..count {
            (self.pending).record_delivery(first + at, number + at, 1, self.now, &self.waits);
            let naive = Naive {
                consumer_sequence: number + at,
                deliveries: 1,
                wait: Timer::Since(nanos(self.now)),
                is_due: false,
                is_known: false,
            };
            self.model.insert(first + at, naive);
            self.news.insert(first + at);
        }
        (self.next, self.delivered) = (first + count, self.delivered + count);
    }

    fn ack(&mut self, sequence: Sequence) {
        let removed = self.pending.remove(sequence);
        assert_eq!(
            removed.as_ref().map(Naive::of),
            self.model.remove(&sequence)
        );
        self.news.remove(&sequence);
    }

    fn set_wait(&mut self, sequence: Sequence, wait: Timer) {
        if let Some(naive) = self.model.get_mut(&sequence) {
            naive.wait = wait;
            naive.is_due = false;
            self.news.insert(sequence);
        }
    }

    fn nak(&mut self, sequence: Sequence) {
        self.pending.queue_redelivery(sequence);
        if let Some(naive) = self.model.get_mut(&sequence) {
            naive.is_due = true;
        }
    }

    fn queue_redelivery(&mut self) {
        while let Some(entry) = self.pending.next_redelivery().copied() {
            let sequence = entry.sequence;
            let deliveries = entry.deliveries + 1;
            self.delivered += 1;
            (self.pending).record_delivery(
                sequence,
                self.delivered,
                deliveries,
                self.now,
                &self.waits,
            );
            self.set_wait(sequence, Timer::Since(nanos(self.now)));
            self.model.get_mut(&sequence).expect("pending").deliveries += 1;
        }
    }

    fn time_out(&mut self) {
        let mut due = Vec::new();
        (self.pending).collect_due(self.now, &self.waits, usize::MAX, &mut due);
        let is_over = |naive: &Naive| naive.deadline().is_some_and(|end| end <= self.now);
        let over = self.model.iter().filter(|(_, naive)| is_over(naive));
        assert_eq!(due, over.map(|(at, _)| *at).collect::<Vec<_>>());
        for sequence in due {
            self.nak(sequence);
        }
    }

    fn note(&mut self) {
        let mut noted = Vec::new();
        self.pending
            .take_unrecorded(|entry| noted.push(entry.sequence));
        noted.sort_unstable();
        assert_eq!(noted, Vec::from_iter(std::mem::take(&mut self.news)));
        for naive in self.model.values_mut() {
            naive.is_known = true;
        }
    }

    fn check(&self) {
        let pending = &self.pending;
        let model = &self.model;
        let all = pending.iter().map(|it| (it.sequence, Naive::of(&it)));
        assert!(all.eq(model.iter().map(|(at, naive)| (*at, *naive))));
        assert_eq!(pending.len(), model.len());
        assert_eq!(pending.unrecorded_len(), self.news.len());
        let first = pending.first().map(|entry| entry.sequence);
        assert_eq!(first, model.keys().next().copied());
        let again = model.values().filter(|naive| naive.deliveries > 1);
        assert_eq!(pending.redelivered(), again.count());
        let deadlines = || model.values().filter_map(Naive::deadline);
        let next = deadlines().min().unwrap_or(MonoTime::NEVER);
        assert_eq!(pending.next_due(&self.waits), next);
        assert_eq!(pending.last_due(&self.waits), deadlines().max());
    }
}

#[test]
fn pending_messages_behave_like_a_map() {
    for seed in 0..30 {
        let mut rng = Rng::from_seed(seed);
        let mut both = Both {
            pending: Pending::default(),
            model: BTreeMap::new(),
            news: BTreeSet::new(),
            waits: AckWaits {
                ack_wait: WAIT,
                backoff: Vec::new(),
            },
            now: MonoTime::ZERO,
            next: 1,
            delivered: 0,
        };
        // The longest batches fill the ring.
        let run_max = if seed % 10 == 1 {
            300
        } else {
            3 + rng.below(40)
        };
        for _ in 0..200 {
            let back = u64::from(rng.below(3 * run_max));
            let sequence = both.next.saturating_sub(back);
            let found = both.pending.get(sequence).as_ref().map(Naive::of);
            assert_eq!(found, both.model.get(&sequence).copied());
            match rng.below(16) {
                0..4 => both.deliver(rng.below(3).into(), rng.below(run_max).into()),
                4..7 => (sequence..both.next).for_each(|at| both.ack(at)),
                7 => (0..back).for_each(|at| both.ack(both.next - at.min(both.next))),
                8 => both.ack(both.model.keys().next().copied().unwrap_or(0)),
                9 => both.nak(sequence),
                10 => {
                    let until = both.now.after(Duration::from_millis(back));
                    both.pending.delay(sequence, until);
                    both.set_wait(sequence, Timer::Until(nanos(until)));
                }
                11 if both.pending.renew_ack_wait(sequence, both.now, &both.waits) => {
                    both.set_wait(sequence, Timer::Since(nanos(both.now)));
                }
                12 => both.queue_redelivery(),
                13 => both.note(),
                14 => both.time_out(),
                _ => both.now = both.now.after(Duration::from_millis(rng.below(99).into())),
            }
            both.check();
        }
    }
}

#[test]
fn a_full_ring_gives_up_its_oldest_messages_with_their_waits() {
    let waits = AckWaits {
        ack_wait: WAIT,
        backoff: Vec::new(),
    };
    let at = |micros| MonoTime::from_duration(Duration::from_micros(micros));
    let mut pending = Pending::default();
    for sequence in 1..=5000 {
        pending.record_delivery(sequence, sequence, 1, at(sequence), &waits);
    }
    assert_eq!(pending.next_due(&waits), at(1).after(WAIT));
    let mut due = Vec::new();
    pending.collect_due(at(4500).after(WAIT), &waits, 4000, &mut due);
    assert!(due.into_iter().eq(1..=4000));
    assert!((1..=5000).all(|sequence| pending.remove(sequence).is_some()));
    assert_eq!((pending.len(), pending.bytes()), (0, 0));
}
