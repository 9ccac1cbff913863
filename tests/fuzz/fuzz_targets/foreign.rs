//! The readers of other servers' files and of archives get any bytes, also behind good checksums
//! and good compression. There is no panic and no endless loop, and what is read can be written and
//! read again. The first byte chooses the reader.
#![no_main]

use libfuzzer_sys::fuzz_target;
use std::io::Cursor;
use trunkline::config::{StoreCipher, StoreKeys};
use trunkline::jetstream::backup::nats_files::block::{self, Content, Records};
use trunkline::jetstream::backup::nats_files::index::Index;
use trunkline::jetstream::backup::nats_files::{Checksum, meta, progress};
use trunkline::jetstream::backup::{self, Next};
use trunkline::jetstream::config::StreamConfig;
use trunkline::jetstream::consumer::config::ConsumerConfig;
use trunkline::jetstream::json::Time;
use trunkline::jetstream::portable::SourcePositions;
use trunkline::migration::nats_server::live_scan::LiveScan;
use trunkline::migration::nats_server::sealing::{Owner, Seed};
use trunkline::migration::nats_server::sources;
use trunkline::migration::streaming_server::ServerInfo;
use trunkline::migration::streaming_server::durables::Durables;
use trunkline::migration::streaming_server::records::{Crc, VERSION};
use trunkline::migration::streaming_server::sealing::{ChannelKey, looks_encrypted};
use trunkline::migration::streaming_server::slice::{Item, Slice};
use trunkline::wire::s2::S2;

fn packed(plain: &[u8]) -> Vec<u8> {
    let mut packed = Vec::new();
    S2::new(true).encode([plain].into_iter(), &mut packed);
    packed
}

/// Gives each record of a block the checksum that fits it.
fn sign(mut rest: &mut [u8]) -> Option<()> {
    loop {
        let word = u32::from_le_bytes(*rest.first_chunk()?);
        let record = rest.split_off_mut(..(word & !(1 << 31)) as usize)?;
        let (record, sum) = record.split_last_chunk_mut()?;
        let (head, content) = record.split_at_checked(22)?;
        let subject_bytes = u16::from_le_bytes(*head.last_chunk()?);
        let (subject, content) = content.split_at_checked(subject_bytes.into())?;
        let content = content.get(4 * (word >> 31) as usize..)?;
        *sum = block::checksum("S", 1).compute(&[&head[4..20], subject, content]);
    }
}

fn read_block(file: Vec<u8>) {
    let Ok(mut plain) = block::decompress(file) else {
        return;
    };
    sign(&mut plain);
    let checksum = block::checksum("S", 1);
    let mut survey = LiveScan::new(&StreamConfig {
        max_msgs: 3,
        max_bytes: 500,
        max_msgs_per_subject: 2,
        allow_rollup: true,
        ..StreamConfig::default()
    });
    let mut records = Records::new(&plain, checksum.clone());
    survey.add_block(records.by_ref());
    records.is_torn();
    for record in Records::new(&plain, checksum.clone()) {
        survey.is_alive(record.sequence);
        if let Content::Message(message) = record.content {
            let mut written = Vec::new();
            block::write_message(&mut written, &checksum, record.sequence, &message).unwrap();
            let again = Records::new(&written, checksum.clone()).next();
            assert_eq!(format!("{again:?}"), format!("{:?}", Some(record)));
        }
    }
}

fn read_index(content: &[u8]) -> Option<()> {
    let file = [content, &Checksum::from_name("S").compute(&[content])].concat();
    let index = Index::read(&file, "S", None)?;
    for block in index.blocks.values() {
        assert!(block.last <= index.last_sequence);
        assert!(!block.is_live(block.last + 1));
        block.is_live(block.first);
        block.is_live(block.last);
    }
    Some(())
}

fn read_progress(file: &[u8]) -> Option<()> {
    let mut read = progress::read(file)?;
    read.clamp_to_stream(&ConsumerConfig::default(), 100);
    assert_eq!(progress::read(&progress::write(&read, 3)), Some(read));
    Some(())
}

fn read_sources(file: &[u8]) {
    let mut positions = sources::read(file).map_or_else(SourcePositions::default, |read| read.0);
    sources::update_from_headers(&mut positions, file);
    let written = sources::write(&positions, 7);
    assert_eq!(sources::read(&written), Some((positions, 8)));
}

/// A line with the configuration of the stream `S`, and one with that of its consumer `C`.
fn read_meta(lines: &[u8]) -> Option<()> {
    let mut lines = lines.split(|byte| *byte == b'\n');
    let stream = meta::read_stream("S", lines.next()?, &mut Vec::new()).ok()?;
    meta::read_stream("S", &meta::write_stream(&stream), &mut Vec::new()).unwrap();
    let consumer = meta::read_consumer("C", lines.next()?, &stream.config).ok()?;
    meta::read_consumer("C", &meta::write_consumer("C", &consumer), &stream.config).unwrap();
    Some(())
}

fn read_sealed(file: &[u8]) {
    for cipher in [StoreCipher::ChaCha, StoreCipher::Aes] {
        let keys = StoreKeys {
            key: Some("key".to_owned()),
            previous: None,
            cipher,
        };
        let owner = Owner::Stream("S");
        let (seed, _) = Seed::create(&keys, "A", owner, [1; 32], [2; 24]).unwrap();
        assert!(Seed::read(file, &keys, "A", owner).is_none() && seed.open(file).is_none());
    }
}

/// A `.dat` file of nats-streaming-server whose whole records have good checksums.
fn with_checksums(records: &[u8], crc: &Crc) -> Vec<u8> {
    let mut records = records.to_vec();
    let mut rest = &mut records[..];
    while let Some(&mut [a, b, c, _, ref mut sum @ ..]) = rest.split_off_mut(..8)
        && let Some(body) = rest.split_off_mut(..u32::from_le_bytes([a, b, c, 0]) as usize)
    {
        sum.copy_from_slice(&crc.checksum(body).to_le_bytes());
    }
    [&VERSION[..], &records].concat()
}

/// The count of the entries of an index, these entries, and records.
fn read_slice(bytes: &[u8]) -> Option<()> {
    let (count, bytes) = bytes.split_first()?;
    let (entries, records) = bytes.split_at_checked(usize::from(count % 8) * 28)?;
    let crc = Crc::new(Crc::KNOWN[usize::from(count >> 7)]);
    let mut index = VERSION.to_vec();
    for entry in entries.chunks(28) {
        index.extend([entry, &crc.checksum(entry).to_le_bytes()].concat());
    }
    let file = Cursor::new(with_checksums(records, &crc));
    let mut slice = Slice::open(file, Some(Cursor::new(index)), &crc).unwrap();
    loop {
        match slice.read_next().unwrap() {
            Item::Message(message, _) => {
                looks_encrypted(&message.data, message.sequence);
                assert!(ChannelKey::new("key", "a").open(&message.data).is_none());
            }
            Item::Lost(..) => {}
            Item::End(_) => return Some(()),
        }
    }
}

fn read_durables(records: &[u8]) {
    let crc = Crc::new(Crc::KNOWN[0]);
    let file = with_checksums(records, &crc);
    let _ = ServerInfo::read(Cursor::new(&file), &crc).unwrap();
    let (durables, _) = Durables::read(Cursor::new(&file), &crc).unwrap();
    let consumers = durables.consumers(&StreamConfig::default(), 2, Time::default());
    for consumer in consumers.unwrap_or_default().into_values() {
        let mut read = consumer.progress.unwrap();
        read.clamp_to_stream(&consumer.config, 100);
        assert_eq!(progress::read(&progress::write(&read, 3)), Some(read));
    }
}

/// The entries and files of an archive that comes in pieces, and whether it is whole.
fn entries(archive: &[u8], piece: usize) -> (Vec<String>, bool) {
    let mut reader = backup::Reader::default();
    let mut pieces = archive.chunks(piece);
    let mut all = Vec::new();
    loop {
        match reader.next(1 << 20) {
            Ok(found @ (Next::Entry(_) | Next::File(..))) => all.push(format!("{found:?}")),
            Ok(Next::Decompressed(_)) => {}
            Ok(Next::NeedsInput) if pieces.len() > 0 => reader.feed(pieces.next().unwrap()),
            end => return (all, end == Ok(Next::End)),
        }
    }
}

fuzz_target!(|input: &[u8]| {
    let Some((reader, bytes)) = input.split_first() else {
        return;
    };
    match reader % 12 {
        0 => read_block(bytes.to_vec()),
        1 => read_block([b"cmp\x01\x7f\xff\x06\0\0S2sTwO", bytes].concat()),
        2 => drop(read_index(bytes)),
        3 => drop(read_progress(bytes)),
        4 => read_sources(bytes),
        5 => drop(read_meta(bytes)),
        6 => read_sealed(bytes),
        7 => drop(entries(bytes, 64)),
        10 => drop(read_slice(bytes)),
        11 => read_durables(bytes),
        _ => {
            let archive = packed(bytes);
            assert_eq!(entries(&archive, 7), entries(&archive, usize::MAX));
        }
    }
});
