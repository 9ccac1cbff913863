//! Applies the same random operations to a consumer that delivers in batches and one that delivers
//! message by message. Their outputs and counts must match. Each limit is reached in the middle of
//! some batch.

use super::*;
use crate::consumer::config::PriorityPolicy;
use crate::consumer::replay::Replay;
use prop::sample::{Index, select};

#[derive(Clone, Debug)]
enum Step {
    /// Appends a number of messages, cycling through the subjects of a pattern, with a maximum
    /// payload size.
    Append(usize, &'static str, usize),
    Remove(Index, Removal),
    /// The body of a pull request, without its braces.
    Pull(String),
    /// Sends an ack with this body for a number of deliveries, starting at the chosen one.
    Ack(&'static str, Index, usize),
    Leave(Index),
    AnswerFlowControl,
    SetShortOfMemory(bool),
    Wait(u64),
}

struct Twin {
    log: Log,
    consumer: Consumer,
    gone: Gone,
    outputs: Vec<Output>,
    millis: u64,
    requests: usize,
    deliveries: Vec<DeliveryMetadata>,
    question: Vec<u8>,
}

impl Twin {
    fn new(config: &ConsumerConfig, stored: usize, has_runs: bool) -> Twin {
        let mut log = Log::in_memory(95, 7);
        for number in 0..stored {
            store(&mut log, &format!("a.{}", number * 7 % 40), number % 5);
        }
        let mut consumer = Consumer::new("c", config.clone(), &STREAM, &log, moment(0));
        consumer.context = TERMS;
        consumer.set_listening(true, moment(0));
        if !has_runs {
            // Pacing disables batching, although no interval is long enough to delay a message.
            consumer.replay = Replay::until(Sequence::MAX);
        }
        while consumer.prepare(&log) != RunState::Idle {}
        Twin {
            log,
            consumer,
            gone: Gone(BTreeSet::new()),
            outputs: Vec::new(),
            millis: 0,
            requests: 0,
            deliveries: Vec::new(),
            question: Vec::new(),
        }
    }

    fn apply(&mut self, step: &Step) {
        let time = moment(self.millis);
        let consumer = &mut self.consumer;
        let gone = &mut self.gone;
        let outputs = &mut self.outputs;
        match step {
            Step::Append(count, letters, bytes) => {
                for (number, letter) in letters.chars().cycle().take(*count).enumerate() {
                    let subject = format!("{letter}.{}", number % 3);
                    let sequence = store(&mut self.log, &subject, bytes >> (number % 3));
                    if consumer.filter().matches(subject.as_bytes()) {
                        consumer.handle_append(sequence);
                    }
                }
            }
            Step::Remove(index, why) => self.remove(*index, *why),
            Step::Pull(fields) => {
                let pin = consumer
                    .pinned_client()
                    .filter(|_| !self.requests.is_multiple_of(3));
                let pin = pin.map_or_else(String::new, |(id, _)| format!(r#","id":"{id}""#));
                let group = consumer.config().priority_groups.first();
                let group = group.map_or("", |_| r#","group":"g""#);
                let body = format!("{{{fields}{pin}{group}}}");
                let reply = format!("r{}", self.requests);
                self.requests += 1;
                consumer.handle_pull_request(
                    body.as_bytes(),
                    reply.as_bytes(),
                    time,
                    gone,
                    outputs,
                );
            }
            Step::Ack(body, index, count) if consumer.accepts_acks() => {
                let from = index.index(self.deliveries.len() + 1);
                for numbers in self.deliveries[from..].iter().take(*count) {
                    consumer.ack(numbers, body.as_bytes(), b"", time, gone, outputs);
                }
            }
            Step::Ack(..) => {}
            Step::Leave(index) => _ = gone.0.insert(index.index(self.requests + 1)),
            Step::AnswerFlowControl => {
                consumer.handle_flow_control_response(&self.question, None, time, outputs);
            }
            Step::SetShortOfMemory(is_short) => consumer.context.is_short_of_memory = *is_short,
            Step::Wait(millis) => self.millis += millis,
        }
    }

    /// Removes one of the newer messages. The consumer keeps a copy if it wants one.
    fn remove(&mut self, index: Index, why: Removal) {
        let sequence = self.log.state().last - index.index(30) as u64;
        let position = self.log.durable();
        let trunkline_log::Lookup::Ready(message) = self.log.get(sequence) else {
            return;
        };
        if self.consumer.filter().matches(message.subject) {
            if why.is_displacement() && self.consumer.keeps_up_with(sequence) {
                let copy = MessageCopy::from_stored(&message, position).into();
                self.consumer.keep_copy(sequence, &copy);
            }
            (self.consumer).handle_removal(sequence, why, moment(self.millis), &mut self.outputs);
        }
        self.log.remove(sequence, trunkline_log::RemovalMode::Plain);
    }

    /// Runs the consumer until it is idle. Returns a line for each message it sent, and one for its
    /// state.
    fn run(&mut self) -> Vec<String> {
        let time = moment(self.millis);
        let log = &mut self.log;
        let gone = &mut self.gone;
        while self.consumer.run(time, log, gone, &mut self.outputs) != RunState::Idle {}
        let mut lines = Vec::new();
        for output in self.outputs.drain(..) {
            match output.action {
                Action::Deliver(delivery) => {
                    let format = (
                        delivery.pin.is_some(),
                        &delivery.copy,
                        delivery.releases_on_send,
                    );
                    for (to, numbers) in delivery.messages(log) {
                        lines.push(format!("{} {numbers:?} {format:?}", number_of(&to)));
                        self.deliveries.push(numbers);
                    }
                }
                // Each consumer generates its own pin IDs.
                Action::Event(Event::Pinned { .. }) => lines.push("pinned".to_owned()),
                action => {
                    if let Action::Status { reply, .. } = &action
                        && let Some((_, question)) = parse_flow_control(reply)
                    {
                        self.question = question.to_vec();
                    }
                    lines.push(format!("{action:?}"));
                }
            }
        }
        let consumer = &self.consumer;
        let mut line = Vec::new();
        consumer.visit_pulls(|reply| line.push(number_of(reply)));
        let wanted = match &consumer.mode {
            DeliveryMode::Pull(requests) => requests.demand(),
            DeliveryMode::Push(_) => 0,
        };
        let pending: Vec<_> = consumer.pending_up_to(Sequence::MAX).collect();
        let marks = (consumer.cursor.next(), consumer.next_deadline(), wanted);
        let counts = consumer.counts(time);
        lines.push(format!("{counts:?} {marks:?} {line:?} {pending:?}"));
        lines
    }
}

/// Appends a message. Timestamps gain a digit early in the test, and are all less than a
/// millisecond apart.
fn store(log: &mut Log, subject: &str, bytes: usize) -> Sequence {
    log.append(&NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"",
        payload: &vec![b'x'; bytes],
        time: log.next_sequence() * 7,
    })
}

fn pull() -> impl Strategy<Value = String> {
    let bytes = prop_oneof![3 => Just(0), 2 => 1..3000, 1 => 25..120];
    let other = select(vec![
        r#""expires":0"#,
        r#""expires":0"#,
        r#""no_wait":true"#,
        r#""no_wait":true,"expires":50000000"#,
        r#""expires":500000000,"idle_heartbeat":40000000"#,
        r#""priority":1"#,
        r#""min_pending":20"#,
    ]);
    (prop_oneof![0..6, 1..400], bytes, other).prop_map(|(batch, bytes, other): (i32, i32, _)| {
        format!(r#""batch":{batch},"max_bytes":{bytes},{other}"#)
    })
}

fn step() -> impl Strategy<Value = Step> {
    let letters = select(vec!["a", "ab", "aaab", "abbbbcc"]);
    let why = select(vec![
        Removal::Single(Cause::Deleted),
        Removal::Displaced(Cause::MaxMsgsPerSubject),
    ]);
    let body = select(vec!["", "", "", "-NAK"]);
    prop_oneof![
        8 => (prop_oneof![1..8_usize, 1..300_usize], letters, select(vec![0, 9, 300]))
            .prop_map(|(count, letters, bytes)| Step::Append(count, letters, bytes)),
        1 => (1..150_usize).prop_map(|count| Step::Append(count, "a", 30_000)),
        3 => (any::<Index>(), why).prop_map(|(index, why)| Step::Remove(index, why)),
        10 => pull().prop_map(Step::Pull),
        5 => (body, any::<Index>(), 1..60_usize)
            .prop_map(|(body, index, count)| Step::Ack(body, index, count)),
        1 => any::<Index>().prop_map(Step::Leave),
        1 => Just(Step::AnswerFlowControl),
        1 => any::<bool>().prop_map(Step::SetShortOfMemory),
        2 => select(vec![1, 45, 600]).prop_map(Step::Wait),
    ]
}

fn any_config() -> impl Strategy<Value = ConsumerConfig> {
    let ack_policy = select(vec![AckPolicy::Explicit, AckPolicy::All, AckPolicy::None]);
    let filters = select(vec!["", "", "a.*", "a.1", "a.1 b.* c.2"]);
    let priority_policy = select(vec![
        PriorityPolicy::None,
        PriorityPolicy::None,
        PriorityPolicy::Overflow,
        PriorityPolicy::Prioritized,
        PriorityPolicy::PinnedClient,
    ]);
    let max_ack_pending = prop_oneof![Just(-1_i64), 1..500_i64];
    let flags = prop::array::uniform3(prop::bool::weighted(0.3));
    (ack_policy, filters, priority_policy, max_ack_pending, flags).prop_map(
        |(ack_policy, filters, priority_policy, max_ack_pending, flags)| {
            let [is_push, headers_only, has_lasts] = flags;
            let has_group = priority_policy != PriorityPolicy::None;
            ConsumerConfig {
                ack_policy,
                ack_wait: Nanos::from_secs(1),
                deliver_policy: if has_lasts {
                    DeliverPolicy::LastPerSubject
                } else {
                    DeliverPolicy::All
                },
                filter_subjects: filters.split_whitespace().map(str::to_owned).collect(),
                max_deliver: -1,
                max_ack_pending,
                max_waiting: 512,
                headers_only,
                deliver_subject: if is_push { "push" } else { "" }.to_owned(),
                flow_control: is_push,
                priority_policy,
                priority_groups: has_group.then(|| "g".to_owned()).into_iter().collect(),
                priority_timeout: Nanos::from_secs(1),
                ..ConsumerConfig::default()
            }
        },
    )
}

proptest! {
    #[test]
    fn runs_have_the_result_of_single_deliveries(
        config in any_config(),
        stored in 0..80_usize,
        turns in prop::collection::vec(prop::collection::vec(step(), 1..5), 1..12),
    ) {
        let mut twins = [true, false].map(|has_runs| Twin::new(&config, stored, has_runs));
        for steps in &turns {
            let [in_runs, one_by_one] = twins.each_mut().map(|twin| {
                steps.iter().for_each(|step| twin.apply(step));
                twin.run()
            });
            prop_assert_eq!(in_runs, one_by_one);
        }
    }
}

#[test]
fn four_requests_share_one_run_in_turn() {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::None,
        max_waiting: 4,
        ..ConsumerConfig::default()
    };
    let mut twin = Twin::new(&config, 10, true);
    for _ in 0..4 {
        twin.apply(&Step::Pull(r#""batch":100"#.to_owned()));
    }
    (twin.consumer).run(moment(0), &mut twin.log, &mut twin.gone, &mut twin.outputs);
    let [
        Output {
            action: Action::Deliver(delivery),
            ..
        },
    ] = &twin.outputs[..]
    else {
        panic!("it is no single run: {:?}", twin.outputs);
    };
    let messages = delivery.messages(&twin.log);
    let recipients: Vec<_> = messages.iter().map(|(to, _)| number_of(to)).collect();
    assert_eq!(recipients, [0, 1, 2, 3, 0, 1, 2, 3, 0, 1]);
}
