//! Checks per-key ordering against a naive model of all messages, under random operations.

use super::*;
use crate::consumer::config::ORDER_KEY;
use prop::sample::{Index, select};

/// The last two subjects have no key, and the very last does not match the filter.
const SUBJECTS: [&str; 9] = [
    "k.a.x", "k.a.x", "k.a.x", "k.a.y", "k.b.x", "k.b.y", "k.c.x", "k.d", "other",
];
const ACK_WAIT_MILLIS: u64 = 100;

#[derive(Clone, Debug)]
enum Step {
    Append(Vec<&'static str>),
    Remove(Index),
    Pull(u64),
    /// Acks one of the messages in flight with this body.
    Ack(&'static str, Index),
    /// Acks all messages in flight as one batch.
    AckAll,
    TimeOut,
    Note,
    Restart,
}

#[derive(Default)]
struct Account {
    /// The undelivered messages, with their subjects. `pending` holds those in flight.
    undelivered: BTreeMap<Sequence, &'static str>,
    pending: BTreeMap<Sequence, &'static str>,
    lingering: BTreeMap<Sequence, &'static str>,
    /// The latest delivery of each message that a worker holds.
    held: BTreeMap<Sequence, DeliveryMetadata>,
    stored: BTreeMap<Sequence, &'static str>,
    settled: BTreeSet<Sequence>,
    lasts_end: Sequence,
    wanted: u64,
}

fn key_of(subject: &str) -> Option<&str> {
    subject.split('.').nth(2).map(|_| &subject[2..3])
}

fn ordered(max_ack_pending: i64, deliver_policy: DeliverPolicy) -> ConsumerConfig {
    ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        deliver_policy,
        filter_subject: "k.>".to_owned(),
        max_ack_pending,
        max_waiting: 512,
        ack_wait: Nanos(1_000_000 * ACK_WAIT_MILLIS.cast_signed()),
        metadata: BTreeMap::from([(ORDER_KEY.to_owned(), "k.*.>".to_owned())]),
        ..ConsumerConfig::default()
    }
}

impl Account {
    fn append(&mut self, world: &mut World, subject: &'static str) {
        let sequence = world.log.append(&NewMessage {
            subject: Subject::new(subject.as_bytes()).expect("a subject"),
            headers: b"",
            payload: b"",
            time: 0,
        });
        self.stored.insert(sequence, subject);
        if subject != "other" {
            self.undelivered.insert(sequence, subject);
            world.consumer.handle_append(sequence);
        }
    }

    fn drop_replaced_lasts(&mut self) {
        let stored = &self.stored;
        let end = self.lasts_end;
        let is_last = |at: Sequence, own: &str| !stored.range(at + 1..).any(|it| *it.1 == own);
        self.undelivered
            .retain(|at, own| *at >= end || is_last(*at, own));
    }

    fn may_deliver(&self, sequence: Sequence) -> bool {
        let key = key_of(self.undelivered[&sequence]);
        let before = self.undelivered.range(..sequence);
        let mut others = before.chain(&self.pending).chain(&self.lingering);
        key.is_none() || others.all(|(_, other)| key_of(other) != key)
    }

    fn answer(&mut self, sequence: Sequence, body: &str) {
        if body != "+WPI" {
            self.held.remove(&sequence);
            self.lingering.remove(&sequence);
        }
        if matches!(body, "" | "+TERM") {
            self.pending.remove(&sequence);
            self.settled.insert(sequence);
        }
    }

    fn remove(&mut self, world: &mut World, sequence: Sequence) {
        let time = moment(world.millis);
        if self
            .stored
            .remove(&sequence)
            .is_some_and(|it| it != "other")
        {
            let why = Removal::Single(Cause::Deleted);
            (world.consumer).before_removal(sequence, why, &world.log, time);
            (world.consumer).handle_removal(sequence, why, time, &mut world.outputs);
        }
        world
            .log
            .remove(sequence, trunkline_log::RemovalMode::Plain);
        self.undelivered.remove(&sequence);
        if let Some(subject) = self.pending.remove(&sequence)
            && self.held.contains_key(&sequence)
        {
            self.lingering.insert(sequence, subject);
        }
    }

    fn apply(&mut self, world: &mut World, step: &Step) {
        let time = moment(world.millis);
        let held = Vec::from_iter(self.held.values().copied());
        match step {
            Step::Append(subjects) => subjects.iter().for_each(|it| self.append(world, it)),
            // A removal can make another message the last one of its subject.
            Step::Remove(index) if self.lasts_end == 0 && !self.stored.is_empty() => {
                let sequence = *index.get(&Vec::from_iter(self.stored.keys().copied()));
                self.remove(world, sequence);
            }
            Step::Pull(count) => {
                let body = count.to_string();
                let gone = &mut world.gone;
                (world.consumer).handle_pull_request(
                    body.as_bytes(),
                    b"r0",
                    time,
                    gone,
                    &mut world.outputs,
                );
                self.wanted += count;
            }
            Step::Ack(body, index) if !held.is_empty() => {
                let numbers = index.get(&held);
                let outputs = &mut world.outputs;
                (world.consumer).ack(
                    numbers,
                    body.as_bytes(),
                    b"",
                    time,
                    &mut world.gone,
                    outputs,
                );
                self.answer(numbers.stream_sequence, body);
            }
            Step::AckAll => {
                let acks = Vec::from_iter(held.iter().map(|numbers| (*numbers, &b""[..])));
                super::plain_acks::ack_as_run(world, &acks);
                held.iter()
                    .for_each(|it| self.answer(it.stream_sequence, ""));
            }
            Step::TimeOut => {
                world.millis += ACK_WAIT_MILLIS + 1;
                self.held.clear();
                self.lingering.clear();
            }
            Step::Note => world.note(),
            Step::Restart => {
                world.note();
                world.crash();
                self.drop_replaced_lasts();
                self.wanted = 0;
                // A message that was due for redelivery awaits its ack again, unless the ack wait
                // has expired.
                self.apply(world, &Step::TimeOut);
            }
            Step::Remove(_) | Step::Ack(..) => {}
        }
    }

    fn check(&mut self, world: &mut World) {
        for numbers in std::mem::take(&mut world.deliveries) {
            let sequence = numbers.stream_sequence;
            if numbers.deliveries == 1 {
                assert!(self.may_deliver(sequence), "{sequence} is out of turn");
                self.pending
                    .extend(self.undelivered.remove_entry(&sequence));
            }
            assert!(
                self.pending.contains_key(&sequence),
                "{sequence} is settled"
            );
            assert_eq!(numbers.pending, self.undelivered.len() as u64);
            self.held.insert(sequence, numbers);
            self.wanted -= 1;
        }
        let counts = world.consumer.counts(moment(world.millis));
        assert_eq!(counts.pending, self.undelivered.len() as u64);
        assert_eq!(counts.ack_pending, self.pending.len());
        if self.wanted > 0 && !world.consumer.is_full() {
            let held_up = self.undelivered.keys().find(|it| self.may_deliver(**it));
            assert_eq!(held_up, None);
            assert_eq!(world.consumer.deferred_count(), counts.pending);
        }
        let open = self.pending.keys().chain(self.undelivered.keys()).min();
        let below = open.map_or(Sequence::MAX, |first| first - 1);
        let settled = self.settled.range(..=below).next_back().copied();
        let floor = counts.ack_floor.stream_sequence;
        assert!((settled.unwrap_or(0)..=below).contains(&floor), "{floor}");
        for (sequence, _) in self.stored.iter().filter(|it| *it.1 != "other") {
            let is_open =
                self.pending.contains_key(sequence) || self.undelivered.contains_key(sequence);
            let consumer = &mut world.consumer;
            let is_kept = consumer.needs(*sequence) || consumer.is_deferred(*sequence, &world.log);
            assert_eq!(is_kept, is_open, "{sequence}");
            let mut claims = Claims::empty(*sequence, *sequence);
            consumer.claim(&mut claims, false);
            let is_free =
                claims.claim_at(*sequence).0 == Claim::Free || consumer.is_past(*sequence);
            assert!(!(is_open && is_free), "{sequence} would be removed");
        }
    }
}

fn step() -> impl Strategy<Value = Step> {
    let bodies = select(vec!["", "", "", "", "+TERM", "-NAK", "+WPI"]);
    prop_oneof![
        5 => proptest::collection::vec(select(SUBJECTS.to_vec()), 1..16).prop_map(Step::Append),
        4 => any::<Index>().prop_map(Step::Remove),
        5 => select(vec![1, 2, 30]).prop_map(Step::Pull),
        8 => (bodies, any::<Index>()).prop_map(|(body, index)| Step::Ack(body, index)),
        4 => Just(Step::AckAll),
        1 => Just(Step::TimeOut),
        3 => Just(Step::Note),
        2 => Just(Step::Restart),
    ]
}

proptest! {
    #[test]
    fn each_key_is_in_order_and_holds_up_no_other(
        max_ack_pending in select(vec![2, 3, 1000]),
        policy in select(vec![DeliverPolicy::All, DeliverPolicy::All, DeliverPolicy::LastPerSubject]),
        before in proptest::collection::vec(select(SUBJECTS.to_vec()), 0..30),
        steps in proptest::collection::vec(step(), 1..120),
    ) {
        let config = ordered(max_ack_pending, policy);
        let mut world = World::new(config.clone(), &[]);
        let mut account = Account::default();
        before.iter().for_each(|subject| account.append(&mut world, subject));
        world.consumer = Consumer::new("c", config, &STREAM, &world.log, moment(0));
        world.consumer.context = TERMS;
        if policy == DeliverPolicy::LastPerSubject {
            account.lasts_end = world.log.next_sequence();
            account.drop_replaced_lasts();
        }
        world.run();
        for step in &steps {
            account.apply(&mut world, step);
            world.run();
            account.check(&mut world);
        }
    }
}

#[test]
fn a_long_backlog_takes_no_more_memory_and_no_longer_record() {
    let sizes = [200, 10_000].map(|backlog| {
        let mut world = World::new(ordered(100, DeliverPolicy::All), &[]);
        let mut account = Account::default();
        let subjects = [vec!["k.a.x"; backlog], vec!["k.b.x"]].concat();
        for step in [Step::Append(subjects), Step::Pull(5)] {
            account.apply(&mut world, &step);
        }
        world.run();
        let got = world.deliveries.iter().map(|it| it.stream_sequence);
        assert_eq!(Vec::from_iter(got), [1, backlog as u64 + 1]);
        let keys = world.consumer.progress.keys().expect("it orders keys");
        (keys.bytes(), world.consumer.encode_full_state().len())
    });
    assert!(
        sizes[1].0 <= sizes[0].0 + 16 && sizes[1].1 <= sizes[0].1 + 4,
        "{sizes:?}"
    );
}
