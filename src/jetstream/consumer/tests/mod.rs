//! Applies the same random operations to a consumer and a naive model. Their outputs and counts
//! must match.

mod delivery_batch;
mod in_order;
mod model;
mod plain_acks;
mod restarts;
mod stalls;
mod texts;
mod waits;

use super::config::{AckPolicy, ConsumerConfig, DeliverPolicy};
use super::progress::Record;
use super::*;
use crate::json::{Nanos, Time};
use model::{Model, Request, Seen, Settings, place};
use proptest::prelude::*;
use std::collections::{BTreeMap, BTreeSet};
use trunkline_api::ledger::Cause;
use trunkline_base::subject::Subject;
use trunkline_log::NewMessage;

/// A test step. Indexes choose among the items that exist at the time.
#[derive(Clone, Debug)]
enum Operation {
    Append(char),
    Remove(prop::sample::Index),
    Pull {
        messages: i64,
        /// In milliseconds; 0 for none.
        expires: u64,
        no_wait: bool,
    },
    /// An ack with this body for one of the deliveries.
    Ack(&'static str, prop::sample::Index),
    /// A client disconnects.
    Leave(prop::sample::Index),
    SetListening(bool),
    Wait(u64),
    Note,
    Crash,
}

const STREAM: ParentStream<'_> = ParentStream {
    name: "S",
    ack_tokens: "S",
    keeps_one_per_subject: false,
    message_bytes_max: 1000,
};

const TERMS: ConsumerContext = ConsumerContext {
    releases_on_ack: true,
    is_short_of_memory: false,
    has_replicas: false,
};

/// The numbers of the clients that have left. A reply subject is `r` followed by the client's
/// number.
struct Gone(BTreeSet<usize>);

impl Interest for Gone {
    fn exists(&mut self, subject: &[u8]) -> bool {
        !self.0.contains(&number_of(subject))
    }

    fn has_receiver(&mut self, subject: &[u8], _group: &[u8]) -> bool {
        self.exists(subject)
    }
}

fn number_of(reply: &[u8]) -> usize {
    let text = std::str::from_utf8(reply).expect("our own reply");
    text[1..].parse().unwrap_or(usize::MAX)
}

/// The consumer under test and its environment.
struct World {
    log: Log,
    config: ConsumerConfig,
    consumer: Consumer,
    /// The consumer's state as recorded in the log.
    state: ConsumerState,
    outputs: Vec<Output>,
    millis: u64,
    gone: Gone,
    requests: usize,
    deliveries: Vec<DeliveryMetadata>,
    seen: Vec<Seen>,
    ended: Vec<(usize, u16)>,
    /// The acks that await confirmation, by reply subject.
    asked: BTreeMap<Vec<u8>, Sequence>,
    /// The messages whose acks were confirmed.
    answered: BTreeSet<Sequence>,
    released: BTreeSet<Sequence>,
}

impl World {
    fn new(config: ConsumerConfig, subjects: &[char]) -> World {
        let mut log = Log::in_memory(1, 7);
        for letter in subjects {
            append(&mut log, *letter);
        }
        let moment = moment(0);
        let mut consumer = Consumer::new("c", config.clone(), &STREAM, &log, moment);
        consumer.context = TERMS;
        let mut world = World {
            log,
            config,
            consumer,
            state: ConsumerState::default(),
            outputs: Vec::new(),
            millis: 0,
            gone: Gone(BTreeSet::new()),
            requests: 0,
            deliveries: Vec::new(),
            seen: Vec::new(),
            ended: Vec::new(),
            asked: BTreeMap::new(),
            answered: BTreeSet::new(),
            released: BTreeSet::new(),
        };
        while world.consumer.prepare(&world.log) != RunState::Idle {}
        world.note();
        world
    }

    fn note(&mut self) {
        match self.consumer.progress.take_record(&self.consumer.cursor) {
            Some(Record::Full(state)) => {
                self.state = ConsumerState::read(&state).expect("our own record");
            }
            Some(Record::Delta(change)) => {
                self.state.apply_delta(&change).expect("our own record");
            }
            None => return,
        }
        let answers = self.consumer.progress.take_ack_replies();
        for reply in answers {
            self.answered.extend(self.asked.remove(&*reply));
        }
    }

    fn crash(&mut self) {
        let config = self.config.clone();
        let time = moment(self.millis);
        self.consumer = Consumer::from_saved("c", config, &STREAM, &self.state, &self.log, time);
        self.consumer.context = TERMS;
        while self.consumer.prepare(&self.log) != RunState::Idle {}
        self.asked.clear();
    }

    fn run(&mut self) {
        let time = moment(self.millis);
        for slice in 0.. {
            assert!(slice < 100, "the work does not end");
            let log = &mut self.log;
            let gone = &mut self.gone;
            let rest = self.consumer.run(time, log, gone, &mut self.outputs);
            if rest == RunState::Idle {
                break;
            }
            assert_eq!(
                rest,
                RunState::MoreWork,
                "memory is durable, and read at once"
            );
        }
        assert!(
            self.consumer.next_deadline() > time.now || self.consumer.save_deadline().is_some()
        );
        for output in std::mem::take(&mut self.outputs) {
            self.hear(output.action);
        }
    }

    fn hear(&mut self, action: Action) {
        match action {
            Action::Deliver(delivery) => {
                for (to, numbers) in delivery.messages(&self.log) {
                    let sequence = numbers.stream_sequence;
                    // J5 and J6.
                    assert!(
                        self.log.subject_of(sequence).is_some(),
                        "{sequence} is not stored"
                    );
                    assert!(
                        !self.answered.contains(&sequence),
                        "{sequence} was acknowledged"
                    );
                    self.seen.push((
                        number_of(&to),
                        sequence,
                        numbers.consumer_sequence,
                        numbers.deliveries,
                        numbers.pending,
                    ));
                    self.deliveries.push(numbers);
                }
            }
            Action::Status { to, status, .. } => {
                let text = status.to_string();
                let code = text["NATS/1.0 ".len()..][..3].parse().expect("a code");
                if code != 100 {
                    self.ended.push((number_of(&to), code));
                }
            }
            Action::Release(first, last) => self.released.extend(first..=last),
            _ => {}
        }
    }
}

fn append(log: &mut Log, letter: char) -> Sequence {
    let subject = letter.to_string();
    log.append(&NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"",
        payload: b"payload",
        time: 0,
    })
}

fn moment(millis: u64) -> Moment {
    Moment {
        now: MonoTime::from_duration(Duration::from_millis(millis)),
        wall: 1_000_000 * millis,
    }
}

fn operation() -> impl Strategy<Value = Operation> {
    let index = || any::<prop::sample::Index>();
    let letter = || prop::sample::select(vec!['a', 'b', 'c']);
    let body = prop::sample::select(vec!["", "", "", "-NAK", "-NAK 30ms", "+WPI", "+TERM"]);
    prop_oneof![
        6 => letter().prop_map(Operation::Append),
        1 => index().prop_map(Operation::Remove),
        4 => (1i64..5, prop::sample::select(vec![0, 0, 50, 1000]), any::<bool>()).prop_map(
            |(messages, expires, no_wait)| Operation::Pull { messages, expires, no_wait }
        ),
        6 => (body, index()).prop_map(|(body, index)| Operation::Ack(body, index)),
        1 => index().prop_map(Operation::Leave),
        1 => any::<bool>().prop_map(Operation::SetListening),
        3 => prop::sample::select(vec![1, 10, 40, 100, 500]).prop_map(Operation::Wait),
        2 => Just(Operation::Note),
        1 => Just(Operation::Crash),
    ]
}

fn settings() -> impl Strategy<Value = Settings> {
    (
        prop::sample::select(vec![
            AckPolicy::Explicit,
            AckPolicy::Explicit,
            AckPolicy::All,
            AckPolicy::None,
        ]),
        prop::sample::select(vec!["a", "ab", "abc"]),
        prop::sample::select(vec![1, 2, 3, u32::MAX]),
        prop::sample::select(vec![1, 2, 5, 1000]),
        prop::sample::select(vec![vec![100], vec![10, 50], vec![50, 10, 200]]),
        any::<bool>(),
    )
        .prop_map(
            |(ack_policy, filter, max_deliver, max_ack_pending, waits, is_push)| Settings {
                ack_policy,
                filter: filter.chars().collect(),
                max_deliver,
                max_ack_pending,
                waits,
                is_push,
            },
        )
}

fn config(settings: &Settings, start: Option<Sequence>) -> ConsumerConfig {
    let nanos = |millis: &u64| Nanos(1_000_000 * millis.cast_signed());
    ConsumerConfig {
        ack_policy: settings.ack_policy,
        deliver_policy: match start {
            Some(_) => DeliverPolicy::ByStartSequence,
            None => DeliverPolicy::LastPerSubject,
        },
        opt_start_seq: start.unwrap_or(0),
        filter_subjects: settings.filter.iter().map(char::to_string).collect(),
        max_deliver: match settings.max_deliver {
            u32::MAX => -1,
            max => max.into(),
        },
        max_ack_pending: settings.max_ack_pending as i64,
        ack_wait: nanos(&settings.waits[0]),
        backoff: settings.waits.iter().map(nanos).collect(),
        max_waiting: 512,
        deliver_subject: if settings.is_push {
            "push".to_owned()
        } else {
            String::new()
        },
        ..ConsumerConfig::default()
    }
}

/// Applies one operation to both the consumer and the model.
fn apply(world: &mut World, model: &mut Model, operation: &Operation) {
    let time = moment(world.millis);
    match operation {
        Operation::Append(letter) => {
            let sequence = append(&mut world.log, *letter);
            model.messages.push(Some(*letter));
            if world
                .consumer
                .filter()
                .matches(letter.to_string().as_bytes())
            {
                world.consumer.handle_append(sequence);
            }
        }
        Operation::Remove(index) => {
            let sequence = index.index(model.messages.len() + 1) as u64 + 1;
            if world
                .log
                .remove(sequence, trunkline_log::RemovalMode::Plain)
                .is_some()
            {
                let letter = model.messages[place(sequence)].expect("it exists");
                if model.settings.filter.contains(&letter) {
                    let outputs = &mut world.outputs;
                    world.consumer.handle_removal(
                        sequence,
                        Removal::Single(Cause::Deleted),
                        time,
                        outputs,
                    );
                }
                model.remove(sequence);
            }
        }
        Operation::Pull {
            messages,
            expires,
            no_wait,
        } if !model.settings.is_push => {
            let id = world.requests;
            world.requests += 1;
            let nanos = expires * 1_000_000;
            let body = format!(r#"{{"batch":{messages},"expires":{nanos},"no_wait":{no_wait}}}"#);
            let reply = format!("r{id}");
            let gone = &mut world.gone;
            let outputs = &mut world.outputs;
            world.consumer.handle_pull_request(
                body.as_bytes(),
                reply.as_bytes(),
                time,
                gone,
                outputs,
            );
            model.request(Request {
                id,
                messages: *messages,
                expires: (*expires > 0).then(|| model.now + expires),
                no_wait: *no_wait,
                has_got_some: false,
                is_heard: true,
            });
        }
        Operation::Ack(body, index)
            if world.consumer.accepts_acks() && !world.deliveries.is_empty() =>
        {
            let numbers = *index.get(&world.deliveries);
            ack(world, model, &numbers, body);
        }
        Operation::Leave(index) => {
            // The two notice a departed client at different times, so they would disagree on
            // whether its request still expires, which also ends the no-wait requests.
            let request = model.requests.get_mut(index.index(5));
            if let Some(request) = request.filter(|request| request.expires.is_none()) {
                request.is_heard = false;
                world.gone.0.insert(request.id);
            }
        }
        Operation::SetListening(is_listening) if model.settings.is_push => {
            world.consumer.set_listening(*is_listening, time);
            model.is_listening = *is_listening;
        }
        Operation::Wait(millis) => {
            world.millis += millis;
            model.now += millis;
        }
        Operation::Note => {
            world.note();
            model.note();
        }
        Operation::Crash => {
            world.crash();
            model.crash();
        }
        _ => {}
    }
    world.run();
    model.run();
}

fn ack(world: &mut World, model: &mut Model, numbers: &DeliveryMetadata, body: &str) {
    let sequence = numbers.stream_sequence;
    let time = moment(world.millis);
    let reply = format!("r-{}", world.asked.len()).into_bytes();
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    world
        .consumer
        .ack(numbers, body.as_bytes(), &reply, time, gone, outputs);
    let is_answered = match body {
        "" | "+TERM" => model.settle(sequence, numbers.consumer_sequence),
        "-NAK" => {
            model.nak(sequence, 0);
            false
        }
        "-NAK 30ms" => {
            model.nak(sequence, 30);
            false
        }
        _ => {
            model.progress(sequence);
            false
        }
    };
    if is_answered {
        world.asked.insert(reply, sequence);
    }
}

fn counts(world: &World) -> ((u64, u64), (u64, u64), usize, u64, usize, u64) {
    let counts = world.consumer.counts(moment(world.millis));
    let pair = |progress: SequencePair| (progress.consumer_sequence, progress.stream_sequence);
    (
        pair(counts.delivered),
        pair(counts.ack_floor),
        counts.ack_pending,
        counts.redelivered,
        counts.waiting,
        counts.pending,
    )
}

fn check(world: &mut World, model: &mut Model) {
    assert_eq!(
        std::mem::take(&mut world.seen),
        std::mem::take(&mut model.seen)
    );
    for ended in [&mut world.ended, &mut model.ended] {
        // It does not matter when a status is sent to a client without a subscription.
        ended.retain(|(request, _)| !world.gone.0.contains(request));
        ended.sort_unstable();
    }
    assert_eq!(
        std::mem::take(&mut world.ended),
        std::mem::take(&mut model.ended)
    );
    let ours = counts(world);
    let mut naive = model.counts();
    if model.requests.iter().any(|request| !request.is_heard) {
        // The two notice a departed client at different times.
        naive.4 = ours.4;
    }
    if naive.0.0 == 0 {
        // The log does not record how far a fruitless search has got.
        naive.0 = ours.0;
    }
    assert_eq!(ours, naive);
    // J7 and J8: a work queue or interest stream keeps exactly these messages.
    for sequence in 1..=model.messages.len() as u64 {
        let is_ours = model.messages[place(sequence)]
            .is_some_and(|letter| model.settings.filter.contains(&letter));
        if is_ours {
            let needs = world.consumer.needs(sequence);
            assert_eq!(needs, model.needs(sequence), "{sequence}");
        }
    }
}

proptest! {
    #[test]
    fn behaves_like_its_model(
        settings in settings(),
        before in proptest::collection::vec(prop::sample::select(vec!['a', 'b', 'c']), 0..8),
        start in proptest::option::of(1u64..10),
        operations in proptest::collection::vec(operation(), 1..60),
    ) {
        let mut world = World::new(config(&settings, start), &before);
        let messages = before.iter().copied().map(Some).collect();
        let mut model = Model::new(settings, messages, start);
        check(&mut world, &mut model);
        for operation in &operations {
            apply(&mut world, &mut model, operation);
            check(&mut world, &mut model);
        }
    }
}
