//! Round-trip tests, and checks that no input makes a parser panic. Tests with files from the real
//! nats-server are in `tests/migration`.

use super::block::{self, Records};
use super::index::Index;
use super::{Checksum, meta, progress};
use crate::consumer_config::ConsumerConfig;
use crate::json::Nanos;
use crate::progress::{ConsumerState, PortableProgress};
use proptest::prelude::*;
use trunkline_base::codec::Encode;
use trunkline_base::subject::Subject;
use trunkline_log::NewMessage;
use trunkline_protocols::wire::s2::S2;

fn message(subject: &str) -> NewMessage<'_> {
    NewMessage {
        subject: Subject::new(subject.as_bytes()).expect("a subject"),
        headers: b"NATS/1.0\r\n\r\n",
        payload: b"payload",
        time: 7,
    }
}

/// A block with the messages 1 to 3, of 54 bytes each.
fn three_messages() -> Vec<u8> {
    let mut bytes = Vec::new();
    for sequence in 1..=3 {
        let checksum = block::checksum("S", 1);
        block::write_message(&mut bytes, &checksum, sequence, &message("a")).unwrap();
    }
    bytes
}

/// Returns the number of intact records, and whether the remainder is a torn write.
fn outcome(bytes: &[u8]) -> (usize, bool) {
    let mut records = Records::new(bytes, block::checksum("S", 1));
    (records.by_ref().count(), records.is_torn())
}

#[test]
fn a_torn_end_is_distinguished_from_damage() {
    let whole = three_messages();
    for cut in 109..whole.len() {
        assert_eq!(outcome(&whole[..cut]), (2, true), "{cut}");
        assert_eq!(outcome(&[&whole[..109], &[0; 99]].concat()), (2, true));
    }
    // Corrupt a length field, the middle record's payload, and the last record's payload.
    for (at, good) in [(56, 1), (95, 1), (150, 2)] {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x40;
        assert_eq!(outcome(&damaged), (good, false), "{at}");
    }
}

#[test]
fn any_damaged_byte_costs_one_record() {
    let whole = three_messages();
    for at in 0..whole.len() {
        let mut damaged = whole.clone();
        damaged[at] ^= 0x10;
        let records = Records::new(&damaged, block::checksum("S", 1)).intact();
        let found: Vec<u64> = records.map(|it| it.sequence).collect();
        let others = (1..=3).filter(|it| *it != at as u64 / 54 + 1);
        // No checksum covers the length of the headers.
        if !(23..27).contains(&(at % 54)) {
            assert_eq!(found, others.collect::<Vec<_>>(), "{at}");
        }
    }
}

#[test]
fn a_record_in_a_damaged_payload_is_no_record() {
    let checksum = block::checksum("S", 1);
    let payload = &three_messages();
    let mut bytes = Vec::new();
    let outer = NewMessage {
        payload,
        ..message("a")
    };
    block::write_message(&mut bytes, &checksum, 7, &outer).unwrap();
    bytes[12] ^= 1;
    assert_eq!(Records::new(&bytes, checksum).intact().count(), 0);
}

#[test]
fn what_nats_server_cannot_store_is_rejected() {
    let checksum = block::checksum("S", 1);
    let mut out = Vec::new();
    let payload = &vec![0; 32 << 20];
    let large = NewMessage {
        payload,
        ..message("a")
    };
    assert!(block::write_message(&mut out, &checksum, 1, &large).is_err());
    assert!(block::write_erased(&mut out, &checksum, 1 << 62, 0).is_err());
    assert!(out.is_empty());
}

#[test]
fn a_compressed_block_is_read_whatever_length_it_says() {
    let plain = three_messages();
    let (body, end) = plain.split_at(plain.len() - 8);
    for said in [plain.len() as u64, u64::MAX, 20] {
        let mut packed = b"cmp\x01".to_vec();
        packed.put_varint(said);
        S2::new(true).encode([body].into_iter(), &mut packed);
        packed.extend_from_slice(end);
        assert_eq!(block::decompress(packed).as_ref(), Ok(&plain));
    }
}

proptest! {
    #[test]
    fn progress_that_fits_goes_there_and_back(
        marks in [0..50_u64, 0..50, 0..50, 0..50],
        pending in prop::collection::vec([0..50_u64, 0..u64::MAX, 0..9000], 1..9),
        again in prop::collection::vec([0..50_u64, 0..u64::MAX], 0..9),
    ) {
        let mut file = vec![22, 2];
        file.put_varints(&marks);
        file.put_varints(&[pending.len() as u64, 8000]);
        file.put_varints(pending.as_flattened());
        file.put_varint(again.len() as u64);
        file.put_varints(again.as_flattened());
        let config = ConsumerConfig { ack_wait: Nanos::from_millis(1500), ..Default::default() };
        let mut read = progress::read(&file).expect("a state");
        read.clamp_to_stream(&config, 40);
        let state = ConsumerState::read(&read.to_state(&config, 4000)).expect("our own");
        let back = progress::write(&PortableProgress::from_state(&state, &config), 3);
        prop_assert_eq!(progress::read(&back), Some(read));
        prop_assert!((1..file.len()).all(|cut| progress::read(&file[..cut]).is_none()));
    }

    #[test]
    fn no_bytes_make_a_reader_panic(bytes: Vec<u8>, version in 1..=4_u8) {
        let behind = |start: &[u8]| [start, &bytes].concat();
        outcome(&bytes);
        Records::new(&bytes, block::checksum("S", 1)).intact().for_each(drop);
        let _ = block::decompress(behind(b"cmp\x01\x7f\xff\x06\0\0S2sTwO"));
        let index = behind(&[11, version]);
        Index::read(&[&index, &Checksum::from_name("S").compute(&[&index])[..]].concat(), "S", None);
        progress::read(&behind(&[22, 2]));
        prop_assert!(meta::read_stream("S", &bytes, &mut Vec::new()).is_err());
    }
}
