//! Gives segments what a power cut has taken from them. *At the start, and in `store check`.*

use super::extents::{ANCHOR_BYTES, Extent, Extents, path_in};
use super::format::{Anchor, HALF_BYTES, Head};
use super::{NAME, file, relative};
use crate::directory::StoreDirectory;
use crate::layers::{LogFile, Stored};
use crate::{removal, work};
use std::fs::File;
use std::io::{self, ErrorKind, Read};
use std::path::{Component, Path, PathBuf};
use trunkline_base::log::{Level, Record};
use trunkline_log::FileNumber;
use trunkline_os::logger::Logger;
use trunkline_os::ownership;

/// What the journal of a server that has crashed adds to the segments.
#[derive(Debug, Default)]
pub struct Replay {
    store: PathBuf,
    extents: Extents,
    /// Why not all of it can be used.
    pub faults: Vec<String>,
}

/// Writes what the journal has to the segments, and removes it. After an error the journal stays,
/// and no stream may be opened: it could lack messages that were acknowledged.
pub(crate) fn replay(store: &Path, logger: &Logger) -> Result<(), String> {
    let replay = Replay::read(store)?;
    replay.extents.make_durable(store).map_err(explain)?;
    let path = store.join(NAME);
    let failed = |error| explain((path.clone(), error));
    if !replay.faults.is_empty() {
        let kept = removal::set_aside(&path).map_err(failed)?;
        for fault in replay.faults {
            let text = format!("Store: {fault}. It is set aside as {}", kept.display());
            logger.log(Record::new(Level::Error, text));
        }
    }
    // Also if there is none: a power cut must not undo the removal by the last process.
    file::remove(&path).map_err(failed)
}

fn explain((path, error): (PathBuf, io::Error)) -> String {
    let advice = ownership::advice(&path, &error);
    let way_out = match path.ends_with(NAME) {
        true => "",
        false => ". To start without this stream, move its directory out of the store",
    };
    let path = path.display();
    format!("Could not replay the journal of the store: {path}: {error}{advice}{way_out}")
}

impl Replay {
    /// Reads the journal, if there is one, and changes nothing.
    pub fn read(store: &Path) -> Result<Replay, String> {
        let (path, mut bytes) = (store.join(NAME), Vec::new());
        let read = File::open(&path).and_then(|file| {
            let identity = file::identity(&file.metadata()?);
            file.take(2 * HALF_BYTES as u64).read_to_end(&mut bytes)?;
            Ok(identity)
        });
        let identity = match read {
            Err(error) if error.kind() != ErrorKind::NotFound => {
                return Err(explain((path, error)));
            }
            read => read.ok(),
        };
        let mut heads = bytes.chunks(HALF_BYTES).filter_map(Head::from_bytes);
        let is_original = heads.any(|head| Some(head.identity) == identity);
        let (mut extents, is_damaged) = parse(&bytes);
        let mut faults = Vec::new();
        if is_damaged {
            // An anchor may be among what is missing. The logs find and report their gaps.
            faults.push("the journal is damaged: the last messages may be lost".to_owned());
        } else {
            for (segment, extents) in &mut extents.0 {
                let segment = path_in(store, segment);
                let fitting = count_fitting(&segment, extents, is_original);
                let fitting = fitting.map_err(|error| explain((segment.clone(), error)))?;
                if fitting < extents.len() {
                    extents.truncate(fitting);
                    let segment = segment.display();
                    faults.push(format!(
                        "the journal has writes for {segment}, which was replaced or moved"
                    ));
                }
            }
        }
        extents.0.retain(|_, extents| !extents.is_empty());
        Ok(Replay {
            store: store.to_owned(),
            extents,
            faults,
        })
    }

    fn of(&self, segment: &Path) -> &[Extent] {
        let extents = self.extents.0.get(relative(&self.store, segment));
        extents.map_or(&[], Vec::as_slice)
    }

    /// A file as it is after the replay.
    pub(crate) fn open(
        &self,
        store: &StoreDirectory,
        path: &Path,
    ) -> io::Result<LogFile<Replayed<'_>>> {
        LogFile::of(store, path, Replayed(File::open(path)?, self.of(path)))
    }

    /// Gives the files in the directory `stream` the lengths that they have after the replay.
    pub(crate) fn lengthen(
        &self,
        store: &StoreDirectory,
        stream: &Path,
        files: &mut [(FileNumber, u64)],
    ) {
        for (file, length) in files {
            let path = stream.join(file.name());
            if !self.of(&path).is_empty() {
                // What cannot be opened is reported by its first read.
                *length = self
                    .open(store, &path)
                    .and_then(|file| file.length())
                    .unwrap_or(*length);
            }
        }
    }
}

/// A file, and what the journal has of it.
#[derive(Debug)]
pub(crate) struct Replayed<'a>(File, &'a [Extent]);

impl Stored for Replayed<'_> {
    fn length(&self) -> io::Result<u64> {
        Ok(self
            .1
            .iter()
            .map(Extent::end)
            .fold(self.0.length()?, u64::max))
    }

    fn read_range(&self, offset: u32, bytes: u32) -> io::Result<Vec<u8>> {
        let mut content = self.0.read_range(offset, bytes)?;
        let (offset, bytes) = (offset as usize, bytes as usize);
        for extent in self.1 {
            let start = extent.offset as usize;
            let end = (start + extent.data.len()).min(offset + bytes);
            if end > offset {
                content.resize(content.len().max(end - offset), 0);
                let from = start.max(offset);
                if from < end {
                    let data = &extent.data[from - start..end - start];
                    content[from - offset..end - offset].copy_from_slice(data);
                }
            }
        }
        Ok(content)
    }
}

/// The extents of both halves, and whether some are missing.
fn parse(bytes: &[u8]) -> (Extents, bool) {
    let (mut halves, mut is_damaged) = (Vec::new(), false);
    for half in bytes.chunks(HALF_BYTES) {
        match Head::from_bytes(half) {
            Some(head) => halves.push((head, half)),
            None => is_damaged |= half.iter().any(|byte| *byte != 0),
        }
    }
    halves.sort_by_key(|(head, _)| head.epoch);
    let mut all = Extents::default();
    for (head, half) in halves {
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

/// How many of the extents continue the file. An operator may have restored it from a backup.
/// Only the bytes can tell that in a copy of the whole store, where no file `is_original`.
fn count_fitting(segment: &Path, extents: &[Extent], is_original: bool) -> io::Result<usize> {
    let file = match File::open(segment) {
        // A log removes segments while the journal has them, but its directory goes later.
        Err(error) if error.kind() == ErrorKind::NotFound => {
            let has_stream = segment.parent().map_or(Ok(false), Path::try_exists)?;
            return Ok(if has_stream { extents.len() } else { 0 });
        }
        file => file?,
    };
    let identity = file::identity(&file.metadata()?);
    for (count, extent) in extents.iter().enumerate() {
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
