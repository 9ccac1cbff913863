//! Tests with torn, corrupt and forged nats-streaming-server files. Real files are in
//! `tests/store/streaming.tar.gz`.

use super::durables::{Durables, Event, Subscription};
use super::records::{Crc, RecordError, VERSION};
use super::slice::{Item, Slice};
use prost::Message;
use std::io::Cursor;
use trunkline_configuration::config::streaming::Streaming;
use trunkline_jetstream::json::Time;
use trunkline_stan::mapping::channel_config;
use trunkline_stan::protocol::Delivery;

fn crc() -> Crc {
    Crc::new(Crc::KNOWN[0])
}

fn record(kind: u32, body: &impl Message) -> Vec<u8> {
    let body = body.encode_to_vec();
    let size = kind << 24 | u32::try_from(body.len()).unwrap();
    [
        &size.to_le_bytes(),
        &crc().checksum(&body).to_le_bytes(),
        &*body,
    ]
    .concat()
}

/// `msgs.N.dat` and its index.
struct Files(Vec<u8>, Vec<u8>);

impl Files {
    fn with(texts: &[&str]) -> Files {
        let mut files = Files(VERSION.to_vec(), VERSION.to_vec());
        (1..).zip(texts).for_each(|(at, text)| files.add(at, text));
        files
    }

    fn add(&mut self, sequence: u64, text: &str) {
        let message = Delivery {
            sequence,
            data: text.into(),
            ..Delivery::default()
        };
        let mut entry = [sequence, self.0.len() as u64, 0]
            .map(u64::to_le_bytes)
            .concat();
        entry.extend(u32::try_from(message.encoded_len()).unwrap().to_le_bytes());
        entry.extend(crc().checksum(&entry).to_le_bytes());
        self.0.extend(record(0, &message));
        self.1.extend(entry);
    }

    /// Reads the slice, and describes each item with one word.
    fn read(&self) -> String {
        let crc = crc();
        let mut words = Vec::new();
        let index = Some(Cursor::new(&self.1));
        let mut slice = Slice::open(Cursor::new(&self.0), index, &crc).unwrap();
        loop {
            match slice.read_next().unwrap() {
                Item::Message(own, _) => words.push(String::from_utf8(own.data).unwrap()),
                Item::Lost(sequence, flaw) => words.push(format!("{sequence}:{flaw:?}")),
                Item::End(rest) => {
                    words.extend(rest.map(|rest| format!("{:?}", rest.flaw)));
                    words.extend((!slice.is_index_intact()).then(|| "unindexed".into()));
                    return words.join(" ");
                }
            }
        }
    }
}

#[test]
fn the_checksums_are_those_of_go() {
    let sums = Crc::KNOWN.map(|polynomial| Crc::new(polynomial).checksum(b"123456789"));
    assert_eq!(sums, [0xcbf4_3926, 0xe306_9283, 0x2d3d_d0ae]);
}

#[test]
fn the_index_passes_over_what_a_crash_has_left() {
    for cut in 0..5 {
        let mut files = Files::with(&["a", "never acknowledged"]);
        files.1.truncate(4 + 32);
        files.0.truncate(files.0.len() - cut);
        files.add(2, "b");
        assert_eq!(files.read(), "a b");
    }
}

#[test]
fn a_cut_file_is_distinguished_from_an_unfinished_write() {
    let mut files = Files::with(&["a", "b"]);
    files.0.pop();
    assert_eq!(files.read(), "a 2:Truncated");
    files.1.pop();
    assert_eq!(files.read(), "a Truncated");

    let mut files = Files::with(&["a", "b"]);
    files.0.extend([0; 100]);
    files.1.extend([0; 100]);
    assert_eq!(files.read(), "a b Truncated");
    files.0.push(1);
    assert_eq!(files.read(), "a b Size");
}

#[test]
fn damage_takes_one_message_if_the_index_is_whole() {
    // The second record begins at byte 17.
    for (at, flaw) in [
        (17, "Size"),
        (20, "Size"),
        (21, "Checksum"),
        (29, "Checksum"),
    ] {
        let mut files = Files::with(&["a", "b", "c"]);
        files.0[at] ^= 0x40;
        assert_eq!(files.read(), format!("a 2:{flaw} c"));
        files.1.clear();
        assert_eq!(files.read(), format!("a {flaw} unindexed"));
    }
    let mut files = Files::with(&["a", "b", "c"]);
    files.1[40] ^= 1;
    assert_eq!(files.read(), "a b c unindexed");
}

#[test]
fn the_members_of_a_durable_group_share_a_consumer() {
    let member = |id, is_durable| Subscription {
        id,
        group: "d:g:h".into(),
        ack_wait_seconds: id.try_into().unwrap(),
        is_durable,
        ..Subscription::default()
    };
    let event = |kind, id, sequence| record(kind, &Event { id, sequence });
    let mut file = VERSION.to_vec();
    for (id, is_durable) in [(1, true), (2, true), (3, true), (4, false)] {
        file.extend(record(1, &member(id, is_durable)));
    }
    for (id, sequence) in [(1, 2), (1, 5), (2, 6), (1, 7), (3, 8), (4, 9)] {
        file.extend(event(5, id, sequence));
    }
    file.extend([event(4, 1, 7), event(3, 3, 0), event(6, 1, 1)].concat());

    let (durables, rest) = Durables::read(Cursor::new(file), &crc()).unwrap();
    assert_eq!(rest.map(|rest| rest.flaw), Some(RecordError::Content));
    let stream = channel_config("a", &Streaming::default());
    let consumers = durables.consumers(&stream, 3, Time::default()).unwrap();
    assert_eq!(consumers.keys().collect::<Vec<_>>(), ["q~d~g:h"]);
    let consumer = &consumers["q~d~g:h"];
    assert_eq!(consumer.config.ack_wait.duration().as_secs(), 2);
    assert!(consumer.config.max_waiting > 0);
    let progress = consumer.progress.as_ref().unwrap();
    assert_eq!(progress.pending.keys().collect::<Vec<_>>(), [&5, &6]);
    let marks = [progress.floor, progress.delivered].map(|it| it.stream_sequence);
    assert_eq!(marks, [4, 7]);
}
