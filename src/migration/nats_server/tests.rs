//! Tests the formats that only a migration needs. `tests/migration` has files from a real
//! nats-server.

use super::live_scan::LiveScan;
use super::sealing::{Owner, Seed};
use super::sources;
use proptest::prelude::*;
use trunkline_base::subject::Subject;
use trunkline_configuration::config::{StoreCipher, StoreKeys};
use trunkline_jetstream::backup::nats_files::block::{Content, Record};
use trunkline_jetstream::config::StreamConfig;
use trunkline_jetstream::portable::SourcePositions;
use trunkline_log::NewMessage;

fn message(subject: &str) -> NewMessage<'_> {
    NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"NATS/1.0\r\n\r\n",
        payload: b"payload",
        time: 7,
    }
}

#[test]
fn a_scan_applies_tombstones_and_limits() {
    let config = StreamConfig {
        max_msgs: 3,
        max_bytes: -1,
        max_msgs_per_subject: 2,
        ..StreamConfig::default()
    };
    let record = |sequence, content| Record {
        sequence,
        time: 0,
        content,
    };
    let messages = ["c", "b", "a", "b", "a", "a"].map(|name| Content::Message(message(name)));
    let mut survey = LiveScan::new(&config);
    survey.add_block([record(4, Content::Tombstone)].into_iter());
    survey.add_block((1..).zip(messages).map(|(at, one)| record(at, one)));
    let alive = (1..=6).filter(|sequence| survey.is_alive(*sequence));
    assert_eq!(alive.collect::<Vec<_>>(), [2, 5, 6]);
}

#[test]
fn only_the_right_key_and_owner_open_a_key_file() {
    for cipher in [StoreCipher::ChaCha, StoreCipher::Aes] {
        let keys = |key: &str, previous: &str| StoreKeys {
            key: Some(key.to_owned()),
            previous: Some(previous.to_owned()),
            cipher,
        };
        let owner = Owner::Block("S", 1);
        let (seed, file) = Seed::create(&keys("old", ""), "A", owner, [1; 32], [2; 24]).unwrap();
        let read = Seed::read(&file, &keys("new", "old"), "A", owner).expect("the previous key");
        assert_eq!(read.open(&seed.seal(b"text", &[3; 24])).unwrap(), b"text");
        assert!(Seed::read(&file, &keys("new", ""), "A", owner).is_none());
        assert!(Seed::read(&file, &keys("old", ""), "A", Owner::Block("S", 2)).is_none());
    }
}

#[test]
fn headers_move_the_positions_of_sources() {
    let mut positions = SourcePositions::default();
    for value in ["A 3 > > a.1 id1", "B 9 b.* >", "A 4 > > a.2 id2", "C 1"] {
        let block = format!("NATS/1.0\r\nNats-Stream-Source: {value}\r\n\r\n");
        sources::update_from_headers(&mut positions, block.as_bytes());
    }
    let expected = [("A > >", 4, "id2"), ("B b.* >", 9, "")];
    let expected = expected.map(|(key, at, identity)| (key.into(), (at, identity.into())));
    assert_eq!(positions.0, expected.into());
    let file = sources::write(&positions, 20);
    assert_eq!(sources::read(&file), Some((positions, 21)));
    assert!((0..file.len()).all(|cut| sources::read(&file[..cut]).is_none()));
}

proptest! {
    #[test]
    fn no_bytes_make_the_reader_of_sources_panic(bytes: Vec<u8>) {
        sources::read(&[&[1], &bytes[..]].concat());
    }
}
