//! Writes the whole blocks of a large commit batch past the kernel's cache. *On threads that may
//! wait.*
//!
//! The bytes before the first whole block and behind the last one go through the cache. So the file
//! has the same bytes as without this, and no direct write covers a block of another batch. The
//! disk takes the blocks of an aligned piece where they are. The others are copied first.
//!
//! Gain: an object's put takes a quarter less processor time, and messages of 16 KiB an eighth.
//!
//! Invariant: the bytes are written in their order, so a killed process leaves no hole.

use bytes::Bytes;
use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl, fstatfs};
use rustix::io::{pwritev, retry_on_intr};
use std::fs::File;
use std::io::{self, ErrorKind, IoSlice};
use std::ops::Range;
use trunkline_wal::BLOCK;

/// The types of ext4 and XFS, which are known to flush a direct write with `O_DSYNC` just once.
/// btrfs does it twice. Those that pass writes on to a server or a program may drop the flag.
pub(crate) const DIRECT_FILE_SYSTEMS: [u32; 2] = [0xef53, 0x5846_5342];
/// A smaller batch gains less than the further wait for the disk costs.
const BATCH_BYTES_MIN: usize = 256 << 10;
/// The bytes of one write. The kernel takes up to 1,024 parts, and these have at least a block.
const WRITE_BYTES_MAX: usize = 4 << 20;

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
    let mut source = Source::new(pieces, WRITE_BYTES_MAX.min(end - place));
    while place < end {
        let is_direct = place.is_multiple_of(BLOCK) && end - place >= BLOCK;
        let bytes = match is_direct {
            true => WRITE_BYTES_MAX.min((end - place) / BLOCK * BLOCK),
            false => (BLOCK - place % BLOCK).min(end - place),
        };
        let parts = source.take(bytes);
        if !is_direct || !write_directly(file, &parts, place as u64)? {
            write_all(file, &parts, place as u64)?;
        }
        place += bytes;
    }
    Ok(())
}

/// The bytes of a batch that are not written yet.
struct Source<'a> {
    piece: &'a [u8],
    later: std::slice::Iter<'a, Bytes>,
    /// For the blocks that are in two pieces, or not aligned. It never grows.
    copies: Vec<u8>,
}

enum Part<'a> {
    InPlace(&'a [u8]),
    Copied(Range<usize>),
}

impl<'a> Source<'a> {
    fn new(pieces: &'a [Bytes], write_bytes_max: usize) -> Source<'a> {
        Source {
            piece: &[],
            later: pieces.iter(),
            copies: Vec::with_capacity(BLOCK + write_bytes_max),
        }
    }

    /// The next bytes, in parts that each begin at an aligned address. Only the last part may end
    /// within a block.
    fn take(&mut self, mut bytes: usize) -> Vec<IoSlice<'_>> {
        let padding = self.copies.as_ptr().addr().wrapping_neg() % BLOCK;
        self.copies.resize(padding, 0);
        let mut parts = Vec::new();
        while bytes > 0 {
            let whole = self.piece().len().min(bytes) / BLOCK * BLOCK;
            if whole > 0 && self.piece.as_ptr().addr().is_multiple_of(BLOCK) {
                parts.push(Part::InPlace(self.advance(whole)));
                bytes -= whole;
                continue;
            }
            let copied = self.copy(whole.max(BLOCK).min(bytes));
            bytes -= copied.len();
            match parts.last_mut() {
                Some(Part::Copied(earlier)) => earlier.end = copied.end,
                _ => parts.push(Part::Copied(copied)),
            }
        }
        let slice = |part| match part {
            Part::InPlace(bytes) => IoSlice::new(bytes),
            Part::Copied(range) => IoSlice::new(&self.copies[range]),
        };
        parts.into_iter().map(slice).collect()
    }

    /// The rest of the piece that has the next byte.
    fn piece(&mut self) -> &'a [u8] {
        while self.piece.is_empty() {
            self.piece = self.later.next().expect("the pieces reach to the end");
        }
        self.piece
    }

    /// Takes up to so many bytes of one piece.
    fn advance(&mut self, bytes: usize) -> &'a [u8] {
        let piece = self.piece();
        let (taken, rest) = piece.split_at(bytes.min(piece.len()));
        self.piece = rest;
        taken
    }

    fn copy(&mut self, bytes: usize) -> Range<usize> {
        let range = self.copies.len()..self.copies.len() + bytes;
        while self.copies.len() < range.end {
            let taken = self.advance(range.end - self.copies.len());
            self.copies.extend_from_slice(taken);
        }
        range
    }
}

/// Returns `false` if the file refuses that, for example because its disk has larger blocks. The
/// descriptor stays the same, so that its flush reports each error since it was opened.
fn write_directly(file: &File, blocks: &[IoSlice<'_>], place: u64) -> io::Result<bool> {
    let flags = fcntl_getfl(file)?;
    if fcntl_setfl(file, flags | OFlags::DIRECT).is_err() {
        return Ok(false);
    }
    let written = write_all(file, blocks, place);
    fcntl_setfl(file, flags)?;
    match written {
        Err(error) if error.kind() == ErrorKind::InvalidInput => Ok(false),
        written => written.map(|()| true),
    }
}

fn write_all(file: &File, parts: &[IoSlice<'_>], mut place: u64) -> io::Result<()> {
    let mut parts = parts.to_vec();
    let mut rest = &mut parts[..];
    while !rest.is_empty() {
        let written = retry_on_intr(|| pwritev(file, rest, place))?;
        if written == 0 {
            return Err(ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
        place += written as u64;
    }
    Ok(())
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
        let noise: Bytes = (0..=250).cycle().take(WRITE_BYTES_MAX + BLOCK).collect();
        let cases = ProptestConfig::with_cases(24);
        proptest!(cases, |(before in length(), lengths in prop::collection::vec(length(), 0..5))| {
            // All of the file is in the cache, which must not keep the old bytes.
            let mut expected = vec![255; before + lengths.iter().sum::<usize>() + BLOCK];
            fs::write(&path, &expected).unwrap();
            let mut pieces: Vec<Bytes> = Vec::new();
            let mut place = before;
            for (number, length) in lengths.iter().enumerate() {
                // One piece in three is not aligned.
                let wanted = place + usize::from((before + number) % 3 == 0);
                let start = wanted.wrapping_sub(noise.as_ptr().addr()) % BLOCK;
                pieces.push(noise.slice(start..start + length));
                place += length;
            }
            let file = File::options().write(true).open(&path).unwrap();
            write(&file, u32::try_from(before).unwrap(), &pieces).unwrap();
            let batch = pieces.concat();
            expected[before..][..batch.len()].copy_from_slice(&batch);
            prop_assert!(fs::read(&path).unwrap() == expected);
            prop_assert!(!fcntl_getfl(&file).unwrap().contains(OFlags::DIRECT));
        });
    }

    #[test]
    fn only_the_block_between_two_aligned_pieces_is_copied() {
        let memory = Bytes::from(vec![1; 20 * BLOCK]);
        let start = memory.as_ptr().addr().wrapping_neg() % BLOCK;
        let piece = |from: usize, to: usize| memory.slice(start + from..start + to);
        let pieces = [piece(0, 3 * BLOCK + 9), piece(10 * BLOCK + 9, 13 * BLOCK)];
        let mut source = Source::new(&pieces, 6 * BLOCK);
        let parts = source.take(6 * BLOCK);
        assert!(
            parts
                .iter()
                .all(|it| it.as_ptr().addr().is_multiple_of(BLOCK))
        );
        let is_in_place = |part: &IoSlice<'_>| memory.as_ptr_range().contains(&part.as_ptr());
        let parts: Vec<_> = parts
            .iter()
            .map(|it| (it.len() / BLOCK, is_in_place(it)))
            .collect();
        assert_eq!(parts, [(3, true), (1, false), (2, true)]);
    }
}
