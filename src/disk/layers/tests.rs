//! Tests that a file has the same content under any layers.

use super::*;
use crate::directory::tests::Scratch;
use proptest::prelude::*;
use std::fs;
use std::path::PathBuf;
use trunkline_configuration::config::{StoreCipher, StoreKeys};

fn open(scratch: &Scratch, cipher: Option<StoreCipher>) -> StoreDirectory {
    let keys = StoreKeys {
        key: cipher.map(|_| "secret".to_owned()),
        previous: None,
        cipher: cipher.unwrap_or_default(),
    };
    StoreDirectory::open_for(scratch.path(), None, &keys).expect("a store")
}

/// Creates a 200 kB segment that compresses well, except for its third frame.
fn segment(store: &StoreDirectory) -> (PathBuf, Vec<u8>) {
    let mut content = b"TRKLSEG some text ".repeat(11_111);
    encrypted::fill_random(&mut content[64 << 10..96 << 10]).unwrap();
    let path = store.path().join("00000001.seg");
    let file = LogFile::create(store.key(), &path, true).unwrap();
    let (one, other) = content.split_at(77);
    file.write(0, &[one.to_vec().into()]).unwrap();
    file.write(77, &[other.to_vec().into()]).unwrap();
    (path, content)
}

#[test]
fn expensive_any_range_reads_as_it_was_written() {
    for cipher in [None, Some(StoreCipher::ChaCha), Some(StoreCipher::Aes)] {
        let scratch = Scratch::new("layers");
        let store = open(&scratch, cipher);
        let (path, content) = segment(&store);
        for rewrite in [rewriting::compress, rewriting::decompress] {
            rewrite(&store, &path).unwrap();
            let file = LogFile::open(&store, &path, false).unwrap();
            let stored = fs::read(&path).unwrap();
            assert_eq!(file.length().unwrap(), content.len() as u64);
            assert_eq!(stored.len() < content.len() / 2, file.is_compressed());
            assert_eq!(
                memchr::memmem::find(&stored, b"some text").is_none(),
                cipher.is_some()
            );
            proptest!(|(offset in 0..210_000_u32, bytes in 0..100_000_u32)| {
                let expected = content.iter().skip(offset as usize).take(bytes as usize);
                prop_assert!(file.read(offset, bytes).unwrap().iter().eq(expected));
            });
        }
    }
}

#[test]
fn expensive_a_damaged_byte_costs_two_frames_at_most() {
    for cipher in [None, Some(StoreCipher::Aes)] {
        let scratch = Scratch::new("frames");
        let store = open(&scratch, cipher);
        let (path, content) = segment(&store);
        rewriting::compress(&store, &path).unwrap();
        let stored = fs::read(&path).unwrap();
        for at in (0..200).chain((200..stored.len()).step_by(997)) {
            let mut damaged = stored.clone();
            damaged[at] ^= 0x55;
            fs::write(&path, damaged).unwrap();
            let read = LogFile::open(&store, &path, false)
                .unwrap()
                .read(0, u32::MAX)
                .unwrap();
            let frames = read.chunks(32 << 10).zip(content.chunks(32 << 10));
            assert!(
                read.len() == content.len()
                    && frames.filter(|(one, other)| one != other).count() <= 2,
                "{at}"
            );
        }
    }
}

#[test]
fn no_commit_batch_goes_where_a_cipher_may_have_been() {
    let scratch = Scratch::new("closed");
    let store = open(&scratch, Some(StoreCipher::ChaCha));
    let is_open = |store: &StoreDirectory, path| {
        LogFile::open(store, path, true)
            .unwrap()
            .check_appendable(store)
            .is_ok()
    };
    let (path, content) = segment(&store);
    let file = LogFile::open(&store, &path, true).unwrap();
    file.truncate(&store, u32::try_from(content.len()).unwrap())
        .unwrap();
    assert!(is_open(&store, &path), "nothing was cut off");
    file.truncate(&store, 100).unwrap();
    assert!(!is_open(&store, &path));
    segment(&store);
    assert!(is_open(&store, &path), "it has a new key");
    drop(store);
    assert!(!is_open(&open(&scratch, Some(StoreCipher::ChaCha)), &path));
}
