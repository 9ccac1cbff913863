//! Merges the commit batches found in one WAL into extents: contiguous byte ranges that may be
//! missing from their segment files.

use super::Extent;
use crate::format::Chunk;
use std::collections::BTreeMap;
use std::sync::Arc;
use trunkline_base::codec::Decode;
use trunkline_base::cold::SortCold;
use trunkline_log::{FileNumber, StreamDirectory};

/// Each stream's records since its last `Forget`.
#[derive(Debug, Default)]
pub(super) struct ExtentCollector<'a>(BTreeMap<u64, Vec<Chunk<'a>>>);

impl<'a> ExtentCollector<'a> {
    pub(super) fn add(&mut self, stream: u64, chunk: Chunk<'a>) {
        self.0.entry(stream).or_default().push(chunk);
    }

    /// Invalidates the stream's earlier chunks.
    pub(super) fn forget(&mut self, stream: u64) {
        self.0.remove(&stream);
    }

    pub(super) fn finish(self, extents: &mut Vec<Extent>) {
        for (stream, mut chunks) in self.0 {
            chunks.sort_cold_by_key(|chunk| (chunk.label, chunk.offset));
            for chunks in chunks.chunk_by(|a, b| a.label == b.label) {
                if let Some((directory, file)) = read_label(stream, chunks[0].label) {
                    merge_into_extents(&Arc::new(directory), file, chunks, extents);
                }
            }
        }
    }
}

/// Merges overlapping or adjacent chunks into extents. Bytes that were written to the WAL twice are
/// identical.
fn merge_into_extents(
    directory: &Arc<StreamDirectory>,
    file: FileNumber,
    chunks: &[Chunk<'_>],
    extents: &mut Vec<Extent>,
) {
    let first_new = extents.len();
    for chunk in chunks {
        // `start` is the chunk's position in the segment's last extent.
        if let Some(last) = extents[first_new..].last_mut()
            && let start = (chunk.offset - last.offset) as usize
            && let Some(overlap) = last.data.len().checked_sub(start)
        {
            let new_bytes = chunk.data.get(overlap..).unwrap_or_default();
            last.data.extend(new_bytes);
            continue;
        }

        extents.push(Extent {
            directory: Arc::clone(directory),
            file,
            offset: chunk.offset,
            anchor: chunk.anchor,
            data: chunk.data.to_vec(),
        });
    }
}

/// Decodes a label, which names a segment by its account, stream and file.
fn read_label(number: u64, mut label: &[u8]) -> Option<(StreamDirectory, FileNumber)> {
    let mut next_name = || str::from_utf8(label.take_string()?).ok();
    let directory = StreamDirectory {
        account: next_name()?.to_owned(),
        stream: next_name()?.to_owned(),
        number,
    };
    let file = FileNumber::parse(next_name()?).filter(|file| file.is_segment())?;
    Some((directory, file))
}
