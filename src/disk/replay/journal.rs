//! Reads `%journal`, where formats 3 to 10 keep the latest small commit batches of all streams. The
//! file has two halves, which are reused in turn. Its entries become extents (byte ranges of
//! segments). An extent's anchor identifies its segment by file identity and by a checksum of the
//! preceding bytes. *At startup, and in the store commands.*

use super::extents::{ANCHOR_BYTES, Extent, Extents, resolve_path};
use super::journal_format::{HALF_BYTES, JournalHeader};
use super::{PathError, stream_dir_exists};
use crate::work::{self, file_identity};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path};
use trunkline_base::cold::SortCold;

/// The file's name in the store's directory. It cannot collide with an account's directory.
pub(crate) const NAME: &str = "%journal";

/// Returns the extents that must be written back to their segments. For each unusable extent, the
/// reason is added to `problems`.
pub(super) fn read(store: &Path, problems: &mut Vec<String>) -> Result<Extents, PathError> {
    let path = store.join(NAME);
    let mut bytes = Vec::new();
    let result = File::open(&path).and_then(|file| {
        let identity = file_identity(&file.metadata()?);
        file.take(2 * HALF_BYTES as u64).read_to_end(&mut bytes)?;
        Ok(identity)
    });
    let identity = match result {
        Err(error) if error.kind() != ErrorKind::NotFound => return Err((path, error)),
        result => result.ok(),
    };

    let mut headers = bytes
        .chunks(HALF_BYTES)
        .filter_map(JournalHeader::from_bytes);
    let is_original = headers.any(|header| Some(header.identity) == identity);
    let (mut extents, is_damaged) = parse(&bytes);
    if is_damaged {
        // Skip the anchor checks, because the bytes that an anchor covers may be among the missing
        // data. The logs detect and report their own gaps.
        problems.push("the journal is damaged: the last messages may be lost".to_owned());
        return Ok(extents);
    }

    for (segment, extents) in &mut extents.0 {
        let segment = resolve_path(store, segment);
        let matching = count_matching(&segment, extents, is_original);
        let matching = matching.map_err(|error| (segment.clone(), error))?;
        if matching < extents.len() {
            extents.truncate(matching);
            let segment = segment.display();
            problems.push(format!(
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
        match JournalHeader::from_bytes(half) {
            Some(header) => halves.push((header, half)),
            None => is_damaged |= half.iter().any(|byte| *byte != 0),
        }
    }

    halves.sort_cold_by_key(|(header, _)| header.epoch);
    let mut extents = Extents::default();
    for (header, half) in halves {
        // `read` returns `true` if a batch is missing.
        is_damaged |= header.read(half, |entry| {
            let path = resolve_path(Path::new(""), entry.path);
            let mut parts = path.components();
            let is_inside = parts.all(|part| matches!(part, Component::Normal(_)));
            if is_inside && entry.path.ends_with(b".seg") {
                extents.add(entry);
            }
        });
    }
    (extents, is_damaged)
}

/// Counts the leading extents whose anchors match the segment file. A mismatch can mean that an
/// operator has restored the file from a backup. In a copy of the whole store, `is_original` is
/// false, and only the content can be compared.
fn count_matching(segment: &Path, extents: &[Extent], is_original: bool) -> io::Result<usize> {
    let file = match File::open(segment) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let is_removed_by_log = stream_dir_exists(segment)?;
            return Ok(if is_removed_by_log { extents.len() } else { 0 });
        }
        file => file?,
    };

    let identity = file_identity(&file.metadata()?);
    for (index, extent) in extents.iter().enumerate() {
        // Read the bytes that precede the extent.
        let anchor_offset = extent.offset.saturating_sub(ANCHOR_BYTES);
        let anchor_bytes = work::read(&file, anchor_offset, ANCHOR_BYTES)?;
        let matches_file = extent.anchor.is_some_and(|anchor| {
            anchor.checksum == crc32c::crc32c(&anchor_bytes)
                && (anchor.identity == identity || !is_original)
        });
        if !matches_file {
            return Ok(index);
        }
    }
    Ok(extents.len())
}
