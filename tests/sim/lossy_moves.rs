//! A slow subscriber with `drop_oldest` or `keep_last` moves from shard to shard at random moments,
//! while all shards publish to it. Each subject keeps its order, and each message is either
//! delivered once or counted as dropped.

use super::chance::{chance, pick};
use super::room::Room;
use super::settings::settings_of;
use std::collections::BTreeMap;
use trunkline::base::ids::{ConnectionId, ShardId};
use trunkline::base::rng::Rng;
use trunkline::config::Options;
use trunkline::config::flow::SlowPolicy;
use trunkline::router::SendBatch;
use trunkline::shard::Effect;
use trunkline::shard::connection_move::{MoveRemainder, MovedSession};

const SHARDS: u8 = 3;
const SUBJECTS_PER_SHARD: u32 = 2;
const PAYLOAD: usize = 3_000;
const STEPS: u32 = 1_500;

struct Run {
    room: Room,
    rng: Rng,
    micros: u64,
    publishers: Vec<ConnectionId>,
    /// The number of messages published, by subject.
    published: BTreeMap<String, u64>,
    /// The subscriber's shard, or the one that it is moving to.
    home: usize,
    /// `None` until the subscriber's move is complete.
    id: Option<ConnectionId>,
    session: Option<Box<MovedSession>>,
    remainder: Option<Box<MoveRemainder>>,
    in_flight: Option<SendBatch>,
    received: Vec<u8>,
    moves: u64,
}

impl Run {
    fn new(seed: u64) -> Run {
        let mut rng = Rng::from_seed(seed);
        let policy = *pick(&mut rng, &[SlowPolicy::DropOldest, SlowPolicy::KeepLast]);
        let mut options = Options::default();
        options.slow_consumers.accounts.insert("$G".into(), policy);
        let mut settings = settings_of(&options);
        settings.outbox.pending = 256 << 10;

        let mut room = Room::of(SHARDS, &settings);
        let id = room.join(0, true);
        room.say(0, id, "SUB a.> 1\r\n");
        room.heard(0, id);
        let shards = 0..usize::from(SHARDS);
        let publishers = shards.map(|shard| room.join(shard, true)).collect();
        room.drain_all();
        Run {
            room,
            rng,
            micros: 0,
            publishers,
            published: BTreeMap::new(),
            home: 0,
            id: Some(id),
            session: None,
            remainder: None,
            in_flight: None,
            received: Vec::new(),
            moves: 0,
        }
    }

    fn step(&mut self) {
        let shard = self.rng.below(SHARDS.into()) as usize;
        match self.rng.below(40) {
            0 => self.start_move(shard),
            1 => self.read_batch(),
            2..5 => self.open_mail(),
            5..20 => self.turn(shard),
            _ => self.publish(shard),
        }
    }

    fn publish(&mut self, shard: usize) {
        if !self.room.shards[shard].may_send() {
            return;
        }

        let subject = format!("a.{shard}.{}", self.rng.below(SUBJECTS_PER_SHARD));
        let count = self.published.entry(subject.clone()).or_default();
        *count += 1;
        let words = format!("PUB {subject} {PAYLOAD}\r\n{count:<PAYLOAD$}\r\n");
        self.room.say(shard, self.publishers[shard], &words);
    }

    fn turn(&mut self, shard: usize) {
        self.micros += 200;
        self.room.at(shard, self.micros);
        self.room.drain(shard);
        self.room.work(shard);

        let mut effects = Vec::new();
        self.room.shards[shard].take_effects(&mut effects);
        for effect in effects {
            match effect {
                Effect::SendRemainder(_, remainder) => self.remainder = Some(remainder),
                Effect::Arrived(id) => self.id = Some(id),
                Effect::Close(_, reason) => panic!("a client is closed: {reason:?}"),
                _ => {}
            }
        }
    }

    fn finish_batch(&mut self, id: ConnectionId) {
        let Some(batch) = self.in_flight.take() else {
            return;
        };

        let shard = &mut self.room.shards[self.home];
        self.received.extend(batch.slices(0).flatten());
        shard.batch_progressed(id, batch.len());
        shard.batch_finished(id, batch);
    }

    fn read_batch(&mut self) {
        if let Some(id) = self.id {
            self.finish_batch(id);
            self.in_flight = self.room.shards[self.home].take_batch(id);
        }
    }

    fn start_move(&mut self, to: usize) {
        let Some(id) = self.id else {
            return;
        };
        if !chance(&mut self.rng, 50) || !self.room.shards[self.home].may_send() {
            return;
        }

        self.finish_batch(id);
        let target = ShardId(u8::try_from(to).expect("few shards"));
        if let Ok(session) = self.room.shards[self.home].depart(id, target) {
            self.session = Some(session);
            self.id = None;
            self.home = to;
            self.moves += 1;
        }
    }

    fn open_mail(&mut self) {
        let shard = &mut self.room.shards[self.home];
        if let Some(session) = self.session.take() {
            assert!(shard.arrive(session).is_ok(), "no reload is pending");
        } else if let Some(remainder) = self.remainder.take() {
            shard.complete_move(remainder);
        }
    }

    /// Completes a move, and reads all that is left.
    fn settle(&mut self) {
        for _ in 0..100 {
            (0..SHARDS.into()).for_each(|shard| self.turn(shard));
            self.open_mail();
            self.read_batch();
        }
        assert!(self.id.is_some() && self.in_flight.is_none());
    }

    /// Checks what the subscriber has received. Returns the number of dropped messages.
    fn check(&self, seed: u64) -> u64 {
        let text = std::str::from_utf8(&self.received).expect("text");
        let lines: Vec<_> = text.lines().collect();
        let mut newest = BTreeMap::new();
        for message in lines.chunks(2) {
            let subject = message[0].split(' ').nth(1).expect("a subject");
            let number: u64 = message[1].trim_end().parse().expect("a number");
            assert_eq!(message[1].len(), PAYLOAD, "SIM_SEED={seed}");
            let previous = newest.insert(subject, number);
            assert!(previous < Some(number), "SIM_SEED={seed}: {subject}");
        }

        let shards = self.room.shards.iter();
        let dropped: u64 = shards.map(|it| it.snapshot().routed.dropped_slow).sum();
        let published: u64 = self.published.values().sum();
        let delivered = lines.len() as u64 / 2;
        assert_eq!(delivered + dropped, published, "SIM_SEED={seed}");
        dropped
    }
}

#[test]
fn a_lossy_subscriber_keeps_its_order_and_its_counts_across_moves() {
    let mut moves = 0;
    let mut dropped = 0;
    for seed in super::seeds(100) {
        let mut run = Run::new(seed);
        (0..STEPS).for_each(|_| run.step());
        run.settle();

        dropped += run.check(seed);
        moves += run.moves;
    }
    assert!(moves > 0 && dropped > 0, "{moves} moves, {dropped} drops");
}
