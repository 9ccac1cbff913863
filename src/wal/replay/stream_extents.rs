//! Merges the commit batches found in one WAL into extents: contiguous byte ranges that may be
//! missing from their segment files.

use super::{Anchor, Extent};
use crate::format::Record;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::codec::Take;
use trunkline_base::cold::SortCold;
use trunkline_log::{FileNumber, StreamDirectory};

/// Each stream's records since its last `Forget`.
#[derive(Debug, Default)]
pub(super) struct Segments<'a>(BTreeMap<u64, Vec<Piece<'a>>>);

#[derive(Debug)]
struct Piece<'a> {
    label: &'a [u8],
    offset: u32,
    anchor: Anchor,
    data: &'a [u8],
}

impl<'a> Segments<'a> {
    pub(super) fn add(&mut self, stream: u64, record: Record<'a>) {
        let pieces = self.0.entry(stream).or_default();
        match record {
            Record::Commits {
                label,
                offset,
                identity,
                checksum,
                data,
            } => pieces.push(Piece {
                label,
                offset,
                anchor: Anchor { identity, checksum },
                data,
            }),
            // A `Forget` record invalidates the stream's earlier chunks.
            _ => pieces.clear(),
        }
    }

    pub(super) fn finish(self, extents: &mut Vec<Extent>) {
        for (stream, mut pieces) in self.0 {
            pieces.sort_cold_by_key(|piece| (piece.label, piece.offset));
            for pieces in pieces.chunk_by(|a, b| a.label == b.label) {
                if let Some((directory, file)) = read_label(stream, pieces[0].label) {
                    join(&Arc::new(directory), file, pieces, extents);
                }
            }
        }
    }
}

/// Merges overlapping or adjacent chunks into extents. Bytes that were written to the WAL twice are
/// identical.
fn join(
    directory: &Arc<StreamDirectory>,
    file: FileNumber,
    pieces: &[Piece<'_>],
    extents: &mut Vec<Extent>,
) {
    let first = extents.len();
    for piece in pieces {
        if let Some(last) = extents[first..].last_mut()
            && let Some(known) = last
                .data
                .len()
                .checked_sub((piece.offset - last.offset) as usize)
        {
            last.data
                .extend(piece.data.get(known..).unwrap_or_default());
            continue;
        }
        extents.push(Extent {
            directory: Arc::clone(directory),
            file,
            offset: piece.offset,
            anchor: piece.anchor,
            data: piece.data.to_vec(),
        });
    }
}

/// Decodes a label, which names a segment by its account, stream and file.
fn read_label(number: u64, mut label: &[u8]) -> Option<(StreamDirectory, FileNumber)> {
    let mut name = || str::from_utf8(label.string()?).ok();
    let directory = StreamDirectory {
        account: name()?.to_owned(),
        stream: name()?.to_owned(),
        number,
    };
    let file = FileNumber::parse(name()?).filter(|file| file.is_segment())?;
    Some((directory, file))
}
