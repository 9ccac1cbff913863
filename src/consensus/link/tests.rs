//! Tests two ends of a link over a simulated wire with a given bandwidth and latency.

use super::*;
use crate::Peer;
use crate::entry_cache::LAST_PART;
use raft::eraftpb::{Entry, Message};
use std::collections::{BTreeMap, VecDeque};
use trunkline_base::rng::Rng;

impl Sink for Vec<u8> {
    fn write(&mut self, say: impl FnOnce(&mut Vec<u8>)) {
        say(self);
    }

    fn write_shared(&mut self, bytes: Bytes) {
        self.extend_from_slice(&bytes);
    }

    fn pending(&self) -> usize {
        self.len()
    }
}

struct Wire {
    ends: [(Channel, Vec<u8>); 2],
    /// Per sender: packets with their arrival times, and the time until which the wire is busy.
    packets: [VecDeque<(MonoTime, Vec<u8>)>; 2],
    busy_until: [MonoTime; 2],
    bytes_a_milli: u64,
    delay: Duration,
    now: MonoTime,
    rng: Rng,
    /// Total number of frames sent by `flood`.
    flooded: u64,
    /// The frames that the second end has received.
    arrived: Vec<(MonoTime, u64, Frame)>,
}

const MILLI: Duration = Duration::from_millis(1);

impl Wire {
    fn new(bytes_a_milli: u64, delay_millis: u32, seed: u64) -> Wire {
        let delay = MILLI * delay_millis;
        Wire {
            ends: [(); 2].map(|()| (Channel::new(2 * delay, MonoTime::ZERO), Vec::new())),
            packets: Default::default(),
            busy_until: [MonoTime::ZERO; 2],
            bytes_a_milli,
            delay,
            now: MonoTime::ZERO,
            rng: Rng::from_seed(seed),
            flooded: 0,
            arrived: Vec::new(),
        }
    }

    fn send(&mut self, side: usize, stream: u64, frame: Frame) -> bool {
        let (channel, sink) = &mut self.ends[side];
        channel.send(Address { cluster: 7, stream }, frame, sink, self.now)
    }

    fn run(&mut self, millis: u32) {
        for _ in 0..millis {
            self.now = self.now.after(MILLI);
            (0..2).for_each(|side| self.carry(side));
            self.ends.iter().for_each(|(it, _)| it.check_invariants());
        }
    }

    fn carry(&mut self, side: usize) {
        let written = std::mem::take(&mut self.ends[side].1);
        let mut rest = &written[..];
        while !rest.is_empty() {
            let most = [8, 60_000][self.rng.below(2) as usize];
            let count = rest.len().min(1 + self.rng.below(most) as usize);
            let takes = Duration::from_nanos(count as u64 * 1_000_000 / self.bytes_a_milli);
            self.busy_until[side] = self.busy_until[side].max(self.now).after(takes);
            let at = self.busy_until[side].after(self.delay);
            self.packets[side].push_back((at, rest[..count].to_vec()));
            rest = &rest[count..];
        }
        let now = self.now;
        let (channel, sink) = &mut self.ends[1 - side];
        while self.packets[side].front().is_some_and(|(at, _)| *at <= now)
            && let Some((_, packet)) = self.packets[side].pop_front()
        {
            let mut bytes = &packet[..];
            while let Some(arrival) = channel.read(&mut bytes, sink, now).expect("well formed") {
                if let (0, Incoming::Frame(to, frame)) = (side, arrival) {
                    self.arrived.push((now, to.stream, frame));
                }
            }
            channel.finish_reading(sink, now);
        }
    }

    /// Keeps a backlog of large frames queued for `streams`. Returns the number of bytes that
    /// arrived.
    fn flood(&mut self, streams: &[u64], millis: u32) -> u64 {
        let before = self.ends[1].0.traffic().1;
        let data = data(256 << 10);
        for _ in 0..millis {
            while self.ends[0].0.entries.bytes() < 4 << 20 {
                for stream in streams {
                    self.flooded += 1;
                    let frame = append(self.flooded, std::slice::from_ref(&data));
                    assert!(self.send(0, *stream, frame));
                }
            }
            self.run(1);
            self.arrived.retain(|(_, it, _)| !streams.contains(it));
        }
        self.ends[1].0.traffic().1 - before
    }
}

fn data(len: usize) -> Bytes {
    let mut bytes = vec![len.to_le_bytes()[0]; len + 1];
    bytes[0] = LAST_PART;
    bytes.into()
}

fn frame(body: Body) -> Frame {
    Frame {
        group: 1,
        peer: Peer(1),
        from: 1,
        to: 2,
        body,
    }
}

fn message(msg_type: MessageType, index: u64) -> Message {
    Message {
        msg_type,
        term: 2,
        log_term: 2,
        index,
        ..Message::default()
    }
}

fn append(index: u64, all: &[Bytes]) -> Frame {
    let mut message = message(MessageType::MsgAppend, index);
    for data in all {
        message.entries.push(Entry {
            term: 2,
            data: data.clone(),
            ..Entry::default()
        });
    }
    frame(Body::Raft(message))
}

fn chunk(number: u64, bytes: Bytes) -> Frame {
    let step = SnapshotStep::Chunk {
        number,
        is_last: true,
        bytes,
    };
    frame(Body::Snapshot(1, step))
}

fn vote() -> Frame {
    frame(Body::Raft(message(MessageType::MsgRequestVote, 1)))
}

#[test]
fn frames_arrive_whole_and_in_order_however_the_bytes_are_cut() {
    for seed in 0..24 {
        let mut wire = Wire::new(2000 << (seed % 8), u32::from(seed % 2 == 0) * 5, seed);
        let mut sent: BTreeMap<_, VecDeque<_>> = BTreeMap::new();
        let class = |frame: &Frame| frame.write().expect("a frame")[1];
        for index in 0..100 {
            let rng = &mut wire.rng;
            let stream = rng.below(4).into();
            let kind = rng.below(5);
            let count = rng.below(4);
            let mut some = || {
                let most = [40, 6000, 50_000][rng.below(3) as usize];
                data(rng.below(most) as usize)
            };
            let frame = match kind {
                0 => vote(),
                1 => chunk(index, some()),
                _ => append(index, &(0..count).map(|_| some()).collect::<Vec<_>>()),
            };
            let line = sent.entry((stream, class(&frame))).or_default();
            line.push_back(frame.write());
            assert!(wire.send(0, stream, frame));
            let pause = wire.rng.below(8) / 6;
            wire.run(pause);
        }
        wire.run(3000);
        for (_, stream, frame) in &wire.arrived {
            let line = sent.get_mut(&(*stream, class(frame))).expect("it was sent");
            assert!(line.pop_front() == Some(frame.write()), "seed {seed}");
        }
        assert!(sent.values().all(VecDeque::is_empty), "seed {seed}");
        assert_eq!(wire.ends[0].0.queued_bytes(), 0);
    }
}

#[test]
fn votes_and_small_entries_pass_a_flood_on_a_narrow_link() {
    let mut wire = Wire::new(3750, 1, 1);
    wire.flood(&[1, 2, 3], 500);
    for round in 0..10 {
        let sent_at = wire.now;
        assert!(wire.send(0, 1 << 20, append(round, &[data(100)])) && wire.send(0, 9, vote()));
        let carried = wire.flood(&[1, 2, 3], 300);
        assert!(carried > 3750 * 300 * 9 / 10, "{carried}");
        assert_eq!(wire.arrived.len(), 2);
        for (at, ..) in wire.arrived.drain(..) {
            assert!(at.since(sent_at) < 100 * MILLI, "{:?}", at.since(sent_at));
        }
    }
}

#[test]
fn a_long_fat_link_is_filled() {
    let mut wire = Wire::new(40_000, 50, 1);
    wire.flood(&[1], 2000);
    let carried = wire.flood(&[1], 2000);
    assert!(carried > 40_000 * 2000 * 85 / 100, "{carried}");
}

#[test]
fn a_copy_gets_little_beside_entries_but_goes_on() {
    let mut wire = Wire::new(4000, 1, 1);
    wire.flood(&[1], 100);
    for number in 0..16 {
        assert!(wire.send(0, 2, chunk(number, data(256 << 10))));
    }
    wire.flood(&[1], 2000);
    assert!(
        (2..=5).contains(&wire.arrived.len()),
        "{}",
        wire.arrived.len()
    );
}

#[test]
fn a_waiting_client_causes_no_packets_beside_its_frames() {
    let mut wire = Wire::new(1 << 20, 0, 1);
    for index in 0..1000 {
        let response = frame(Body::Raft(message(MessageType::MsgAppendResponse, index)));
        for (side, frame) in [append(index, &[data(200)]), response]
            .into_iter()
            .enumerate()
        {
            assert!(wire.send(side, 1, frame));
            for _ in 0..2 {
                wire.now = wire.now.after(MILLI);
                wire.carry(side);
            }
            assert!(wire.ends.iter().all(|(_, sink)| sink.is_empty()));
        }
    }
    assert_eq!(wire.arrived.len(), 1000);
}

#[test]
fn a_queue_merges_repeated_appends_and_has_a_limit() {
    let mut wire = Wire::new(1, 0, 1);
    let large = [data(256 << 10)];
    for _ in 0..1000 {
        assert!(wire.send(0, 1, append(1, &large)));
    }
    assert!(wire.ends[0].0.queued_bytes() < 600 << 10);
    let taken = (2..1000).filter(|index| wire.send(0, 1, append(*index, &large)));
    assert!((250..256).contains(&taken.count()));
    assert!(wire.send(0, 1, vote()));
}

#[test]
fn damaged_bytes_end_the_link_or_are_passed_over() {
    let mut wire = Wire::new(1, 0, 1);
    wire.send(0, 1, append(1, &[data(17_000), data(3)]));
    wire.send(0, 1, vote());
    for _ in 0..2000 {
        let mut damaged = wire.ends[0].1.clone();
        let from = [0, damaged.len() - 80][wire.rng.below(2) as usize];
        damaged[from + wire.rng.below(80) as usize] = wire.rng.next_u64().to_le_bytes()[0];
        let mut channel = Channel::new(MILLI, MonoTime::ZERO);
        let mut bytes = &damaged[..];
        while let Ok(Some(_)) = channel.read(&mut bytes, &mut Vec::new(), MonoTime::ZERO) {}
    }
    let mut unsent = &[2, 8, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0][..];
    let read =
        Channel::new(MILLI, MonoTime::ZERO).read(&mut unsent, &mut Vec::new(), MonoTime::ZERO);
    assert_eq!(
        read.err(),
        Some(Malformed),
        "it acknowledges an unsent byte"
    );
}

#[test]
fn a_very_narrow_link_is_seen_alive_each_second() {
    let mut sender = Channel::new(MILLI, MonoTime::ZERO);
    let mut sent = Vec::new();
    let frame = append(1, &[data(60_000)]);
    assert!(sender.send(Address::default(), frame, &mut sent, MonoTime::ZERO));
    let mut receiver = Channel::new(MILLI, MonoTime::ZERO);
    let mut now = MonoTime::ZERO;
    for chunk in sent.as_chunks::<5000>().0 {
        let mut bytes = chunk.as_slice();
        now = now.after(1000 * MILLI);
        let mut answer = Vec::new();
        while let Ok(Some(_)) = receiver.read(&mut bytes, &mut answer, now) {}
        receiver.finish_reading(&mut answer, now);
        assert!(!answer.is_empty());
    }
}

#[test]
fn appends_behind_a_gap_are_dropped_when_their_leader_goes_back() {
    let mut wire = Wire::new(3750, 1, 1);
    for index in 10..40 {
        assert!(wire.send(0, 1, append(index, &[data(256 << 10)])));
    }
    assert!(wire.send(0, 1, append(5, &[data(100)])));
    wire.run(300);
    let indexes = wire.arrived.iter().map(|(.., frame)| match &frame.body {
        Body::Raft(message) => message.index,
        _ => 0,
    });
    // The first frame was already partly sent.
    assert_eq!(indexes.collect::<Vec<_>>(), [10, 5]);
    assert_eq!(wire.ends[0].0.queued_bytes(), 0);
}
