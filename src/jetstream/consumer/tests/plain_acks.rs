//! Gives the same acks to two consumers, one of them in batches. Their states must match.

use super::*;
use trunkline_base::rng::Rng;

const MESSAGES: u64 = 150;

/// Builds a world whose messages have the subjects `a` and `b` in random order.
fn world(seed: u64) -> World {
    let mut rng = Rng::from_seed(seed);
    let letters = (0..MESSAGES).map(|_| if rng.below(4) == 0 { 'b' } else { 'a' });
    let config = ConsumerConfig {
        ack_policy: match seed % 5 {
            0 => AckPolicy::All,
            _ => AckPolicy::Explicit,
        },
        ack_wait: Nanos::from_secs(1),
        max_deliver: 2,
        max_waiting: 512,
        max_ack_pending: 60,
        filter_subject: if seed % 2 == 1 { "a" } else { "" }.to_owned(),
        sample_frequency: if seed % 3 == 1 { "30%" } else { "" }.to_owned(),
        ..ConsumerConfig::default()
    };
    World::new(config, &letters.collect::<Vec<_>>())
}

fn pull(world: &mut World, messages: u32) {
    let time = moment(world.millis);
    let body = messages.to_string();
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    (world.consumer).handle_pull_request(body.as_bytes(), b"r1", time, gone, outputs);
}

fn ack_singly(world: &mut World, acks: &[(DeliveryMetadata, &[u8])]) {
    for (numbers, reply) in acks.iter().copied() {
        let ack = ClientAck {
            numbers,
            body: b"",
            reply,
        };
        let time = moment(world.millis);
        let gone = &mut world.gone;
        let outputs = &mut world.outputs;
        (world.consumer).handle_ack(&ack, &world.log, time, gone, outputs);
    }
}

pub(super) fn ack_as_run(world: &mut World, acks: &[(DeliveryMetadata, &[u8])]) {
    let subject_of = |numbers: &DeliveryMetadata| {
        let deliveries = numbers.deliveries;
        let sequence = numbers.stream_sequence;
        let own = numbers.consumer_sequence;
        let time = numbers.time;
        let left = numbers.pending;
        format!("$JS.ACK.S.c.{deliveries}.{sequence}.{own}.{time}.{left}")
    };
    let subjects: Vec<_> = acks.iter().map(|ack| subject_of(&ack.0)).collect();
    let (prefix, _) = AckPrefix::from_subject(b"$JS.ACK.S.c.1.2.3.4.5").expect("an ack subject");
    let read = subjects.iter().zip(acks).map(|(subject, (_, reply))| {
        let ack = prefix.parse(subject.as_bytes(), b"+ACK", reply);
        ack.expect("a plain ack")
    });
    let time = moment(world.millis);
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    (world.consumer).handle_plain_acks(read, &world.log, time, gone, outputs);
}

fn events(world: &World) -> Vec<&Event> {
    let events = world.outputs.iter().filter_map(|it| match &it.action {
        Action::Event(event) => Some(event),
        _ => None,
    });
    events.collect()
}

/// Checks that no claim contradicts what the consumer reports for a single message.
fn check_claims(world: &World, first: Sequence) {
    let consumer = &world.consumer;
    let mut name = Vec::new();
    let mut claims = Claims::empty(first, MESSAGES);
    consumer.claim(&mut claims, false);
    for sequence in first..=claims.last() {
        let subject = world.log.subject_of(sequence).expect("it is stored");
        world.log.subject_name(subject, &mut name);
        let matches = consumer.filter().is_all() || consumer.filter().matches(&name);
        let (claim, last) = claims.claim_at(sequence);
        assert_eq!(claims.claim_at(last).0, claim);
        match claim {
            Claim::Needed => assert!(matches && consumer.needs(sequence)),
            Claim::Free => assert!(!consumer.needs(sequence)),
            Claim::Unknown => {}
        }
    }
}

#[test]
fn a_run_of_acks_does_what_its_acks_do_one_by_one() {
    for seed in 0..60 {
        let mut rng = Rng::from_seed(!seed);
        let mut both = [world(seed), world(seed)];
        for _ in 0..80 {
            let kind = rng.below(20);
            let number = rng.below(30);
            let delivered = &both[0].deliveries;
            let from = delivered.len().saturating_sub(rng.below(60) as usize);
            let mut acks: Vec<(DeliveryMetadata, &[u8])> = Vec::new();
            for numbers in delivered[from..].iter().take(number as usize) {
                match rng.below(12) {
                    0 => {}
                    1 => acks.insert(0, (*numbers, b"")),
                    2 => acks.push((*numbers, b"r2")),
                    _ => acks.push((*numbers, b"")),
                }
            }
            for (world, ack) in both.iter_mut().zip([false, true]) {
                match kind {
                    0..6 => pull(world, 1 + number),
                    6 | 7 => world.millis += 30 * u64::from(number),
                    8..11 => world.note(),
                    11 => world.crash(),
                    _ if ack => ack_as_run(world, &acks),
                    _ => ack_singly(world, &acks),
                }
            }
            assert_eq!(events(&both[0]), events(&both[1]));
            both.iter_mut().for_each(World::run);
            let [singly, in_runs] = &both;
            let time = moment(both[0].millis);
            assert_eq!(counts(singly), counts(in_runs));
            assert_eq!(singly.seen, in_runs.seen);
            assert_eq!(singly.released, in_runs.released);
            assert_eq!(singly.state, in_runs.state);
            let one = &singly.consumer;
            let other = &in_runs.consumer;
            assert_eq!(one.next_deadline(), other.next_deadline());
            assert_eq!(one.last_active(time), other.last_active(time));
            check_claims(in_runs, 1 + u64::from(rng.below(140)));
        }
    }
}
