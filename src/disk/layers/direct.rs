//! Writes the whole blocks of a large commit batch past the kernel's cache. *On threads that may
//! wait.*
//!
//! The bytes before the first whole block and behind the last one go through the cache. So the file
//! has the same bytes as without this, and no direct write covers a block of another batch.
//!
//! Gain: an object's put takes a quarter less processor time, and messages of 16 KiB an eighth.
//!
//! Invariant: the bytes are written in their order, so a killed process leaves no hole.

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstatfs};
use std::fs::File;
use std::io::{self, ErrorKind};
use std::os::unix::fs::FileExt;
use trunkline_wal::BLOCK;

/// The types of ext4 and XFS, which are known to flush a direct write with `O_DSYNC` just once.
/// btrfs does it twice. Those that pass writes on to a server or a program may drop the flag.
pub(crate) const DIRECT_FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];
/// A smaller batch gains less than the further wait for the disk costs.
const BATCH_BYTES_MIN: usize = 256 << 10;
/// The bytes of one write, which are copied to aligned memory first.
const WRITE_BYTES_MAX: usize = 2 << 20;

/// Whether [`write`] is the better way for these pieces.
pub(super) fn suits(file: &File, pieces: &[Bytes]) -> bool {
    let is_known = |kind| u32::try_from(kind).is_ok_and(|it| DIRECT_FILE_SYSTEMS.contains(&it));
    pieces.iter().map(Bytes::len).sum::<usize>() >= BATCH_BYTES_MIN
        && fstatfs(file).is_ok_and(|it| is_known(it.f_type))
}

/// Writes the pieces one after the other. They still need a flush.
pub(super) fn write(file: &File, offset: u32, pieces: &[Bytes]) -> io::Result<()> {
    let mut place = offset as usize;
    let end = place + pieces.iter().map(Bytes::len).sum::<usize>();
    let mut buffer: Vec<u8> = Vec::with_capacity(BLOCK + WRITE_BYTES_MAX.min(end - place));
    let padding = buffer.as_ptr().addr().wrapping_neg() % BLOCK;
    let mut pieces = pieces.iter();
    let mut piece: &[u8] = &[];
    while place < end {
        let is_direct = place.is_multiple_of(BLOCK) && end - place >= BLOCK;
        let bytes = match is_direct {
            true => WRITE_BYTES_MAX.min((end - place) / BLOCK * BLOCK),
            false => (BLOCK - place % BLOCK).min(end - place),
        };
        buffer.resize(padding, 0);
        while buffer.len() < padding + bytes {
            if piece.is_empty() {
                piece = pieces.next().expect("the pieces reach to the end");
            }
            let (taken, rest) = piece.split_at(piece.len().min(padding + bytes - buffer.len()));
            buffer.extend_from_slice(taken);
            piece = rest;
        }
        if !is_direct || !write_directly(file, &buffer[padding..], place as u64)? {
            file.write_all_at(&buffer[padding..], place as u64)?;
        }
        place += bytes;
    }
    Ok(())
}

/// Returns `false` if the file refuses that, for example because its disk has larger blocks. The
/// descriptor stays the same, so that its flush reports each error since it was opened.
fn write_directly(file: &File, blocks: &[u8], place: u64) -> io::Result<bool> {
    let flags = fcntl_getfl(file)?;
    if fcntl_setfl(file, flags | OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let written = file.write_all_at(blocks, place);
    fcntl_setfl(file, flags)?;
    match written {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(false),
        written => written.map(|()| true),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::directory::tests::Scratch;
    use proptest::prelude::*;
    use std::fs;

    fn length() -> impl Strategy<Value = usize> {
        prop_oneof![
            0..3 * BLOCK,
            (0..4_usize).prop_map(|it| it * BLOCK),
            0..WRITE_BYTES_MAX
        ]
    }

    #[test]
    fn a_batch_reads_as_it_was_written_and_leaves_its_neighbours_alone() {
        let scratch = Scratch::new("direct");
        fs::create_dir_all(scratch.path()).unwrap();
        let path = scratch.path().join("segment");
        let noise: Vec<u8> = (0..=250).cycle().take(WRITE_BYTES_MAX + 8).collect();
        let cases = ProptestConfig::with_cases(24);
        proptest!(cases, |(before in length(), lengths in prop::collection::vec(length(), 0..5))| {
            // All of the file is in the cache, which must not keep the old bytes.
            let mut expected = vec![255; before + lengths.iter().sum::<usize>() + BLOCK];
            fs::write(&path, &expected).unwrap();
            let piece = |(at, length): (usize, &usize)| Bytes::copy_from_slice(&noise[at..][..*length]);
            let pieces: Vec<Bytes> = lengths.iter().enumerate().map(piece).collect();
            let file = File::options().write(true).open(&path).unwrap();
            write(&file, u32::try_from(before).unwrap(), &pieces).unwrap();
            let batch = pieces.concat();
            expected[before..][..batch.len()].copy_from_slice(&batch);
            prop_assert!(fs::read(&path).unwrap() == expected);
            prop_assert!(!fcntl_getfl(&file).unwrap().contains(OFlags::DIRECT));
        });
    }
}
