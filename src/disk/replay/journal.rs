//! Reads `%journal`, where formats 3 to 10 keep the latest small commit batches of all streams. The
//! file has two halves, which are reused in turn. Its entries become extents (byte ranges of
//! segments). An extent's anchor identifies its segment by file identity and by a checksum of the
//! preceding bytes. *At startup, and in the store commands.*

use super::extents::{ANCHOR_BYTES, Extent, Extents, path_in};
use super::journal_format::{Anchor, HALF_BYTES, Head};
use super::{Failure, has_stream};
use crate::work::{self, identity};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path};
use trunkline_base::cold::SortCold;

/// The file's name in the store's directory. It cannot collide with an account's directory.
pub(crate) const NAME: &str = "%journal";

/// Returns the extents that must be written back to their segments. For each unusable extent, the
/// reason is added to `problems`.
pub(super) fn read(store: &Path, faults: &mut Vec<String>) -> Result<Extents, Failure> {
    let path = store.join(NAME);
    let mut bytes = Vec::new();
    let read = File::open(&path).and_then(|file| {
        let identity = identity(&file.metadata()?);
        file.take(2 * HALF_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(identity)
    });
    let identity = match read {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err((path, error)),
        read => read.ok(),
    };
    let mut heads = bytes.chunks(HALF_BYTES).filter_map(Head::from_bytes);
    let is_original = heads.any(|head| Some(head.identity) == identity);
    let (mut extents, is_damaged) = parse(&bytes);
    if is_damaged {
        // Skip the anchor checks, because the bytes that an anchor covers may be among the missing
        // data. The logs detect and report their own gaps.
        faults.push("the journal is damaged: the last messages may be lost".to_owned());
        return Ok(extents);
    }
    for (segment, extents) in &mut extents.0 {
        let segment = path_in(store, segment);
        let fitting = count_fitting(&segment, extents, is_original);
        let fitting = fitting.map_err(|error| (segment.clone(), error))?;
        if fitting < extents.len() {
            extents.truncate(fitting);
            let segment = segment.display();
            faults.push(format!(
                "the journal has writes for {segment}, which was replaced or moved"
            ));
        }
    }
    extents.0.retain(|_, extents| !extents.is_empty());
    Ok(extents)
}

/// Returns the extents of both halves of the journal, and whether the journal is damaged.
fn parse(bytes: &[u8]) -> (Extents, bool) {
    let mut halves = Vec::new();
    let mut is_damaged = false;
    for half in bytes.chunks(HALF_BYTES) {
        match Head::from_bytes(half) {
            Some(head) => halves.push((head, half)),
            None => is_damaged |= half.iter().any(|byte| *byte != 0),
        }
    }
    halves.sort_cold_by_key(|(head, _)| head.epoch);
    let mut all = Extents::default();
    for (head, half) in halves {
        // `read` returns `true` if a batch is missing.
        is_damaged |= head.read(half, |entry| {
            let path = path_in(Path::new(""), entry.path);
            let mut parts = path.components();
            let is_inside = parts.all(|part| matches!(part, Component::Normal(_)));
            if is_inside && entry.path.ends_with(b".seg") {
                all.add(entry);
            }
        });
    }
    (all, is_damaged)
}

/// Counts the leading extents whose anchors match the segment file. A mismatch can mean that an
/// operator has restored the file from a backup. In a copy of the whole store, `is_original` is
/// false, and only the content can be compared.
fn count_fitting(segment: &Path, extents: &[Extent], is_original: bool) -> io::Result<usize> {
    let file = match File::open(segment) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            return Ok(if has_stream(segment)? {
                extents.len()
            } else {
                0
            });
        }
        file => file?,
    };
    let identity = identity(&file.metadata()?);
    for (count, extent) in extents.iter().enumerate() {
        // Read the bytes that precede the extent.
        let before = extent.offset.saturating_sub(ANCHOR_BYTES);
        let before = work::read(&file, before, ANCHOR_BYTES)?;
        let fits = |anchor: Anchor| {
            anchor.checksum == crc32c::crc32c(&before)
                && (anchor.identity == identity || !is_original)
        };
        if !extent.anchor.is_some_and(fits) {
            return Ok(count);
        }
    }
    Ok(extents.len())
}
