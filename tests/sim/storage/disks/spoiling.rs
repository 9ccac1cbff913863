//! Spoils the files that only save time: index files and checkpoints. They go, end early, get a
//! wrong bit, or get what an earlier file had. No client may notice any of it.

use super::{Disks, Folder};
use crate::chance::{chance, pick};
use trunkline::base::rng::Rng;
use trunkline::log::{FileNumber, FileOp, FileOpKind};

/// What these files have held during the run.
#[derive(Debug, Default)]
pub(super) struct Versions(Vec<Version>);

#[derive(Debug)]
struct Version {
    stream: u64,
    /// The checkpoint, or the segment of an index file.
    file: FileNumber,
    bytes: Vec<u8>,
}

impl Versions {
    /// Keeps an index file that is written, or a checkpoint that is about to be replaced.
    pub(super) fn note(&mut self, stream: &mut Folder, order: &FileOp) {
        let bytes = match &order.kind {
            FileOpKind::WriteIndex { bytes } => {
                stream.spoiled.remove(&order.file);
                Some(&bytes[..])
            }
            FileOpKind::Create | FileOpKind::Replace { .. }
                if order.file == FileNumber::CHECKPOINT =>
            {
                stream.disk.content(order.file)
            }
            _ => None,
        };
        self.0.extend(bytes.map(|bytes| Version {
            stream: stream.directory.number,
            file: order.file,
            bytes: bytes.to_vec(),
        }));
    }

    /// What a file holds instead of `present`. `None`: it is gone.
    fn spoil(
        &self,
        stream: u64,
        file: FileNumber,
        present: Option<&[u8]>,
        rng: &mut Rng,
    ) -> Option<Vec<u8>> {
        if chance(rng, 50) {
            // Mostly it is stale. Otherwise it is another file of its kind.
            let is_stale = chance(rng, 70);
            let fits = |version: &&Version| {
                if is_stale {
                    (version.stream, version.file) == (stream, file)
                } else {
                    version.file.is_segment() == file.is_segment()
                }
            };
            let others = self.0.iter().filter(fits).map(|version| &version.bytes[..]);
            let others: Vec<&[u8]> = others.filter(|other| Some(*other) != present).collect();
            if !others.is_empty() {
                return Some(pick(rng, &others).to_vec());
            }
        }
        let mut bytes = present.filter(|bytes| !bytes.is_empty())?.to_vec();
        let at = rng.below(u32::try_from(bytes.len()).expect("small")) as usize;
        match rng.below(4) {
            0 => return None,
            1 => bytes.truncate(at),
            2 => bytes[at..].fill(0),
            _ => bytes[at] ^= 1 << rng.below(8),
        }
        Some(bytes)
    }
}

impl Disks {
    /// Spoils so many percent of the index files. Those that were removed may come back.
    pub(crate) fn spoil_indexes(&mut self, percent: u32) {
        for version in &self.versions.0 {
            let Some(stream) = self.folders.get_mut(&version.stream) else {
                continue;
            };
            let file = version.file;
            if !file.is_segment() || !chance(&mut self.rng, percent) {
                continue;
            }
            let present = stream.disk.indexes.remove(&file);
            let spoiled =
                self.versions
                    .spoil(version.stream, file, present.as_deref(), &mut self.rng);
            stream
                .disk
                .indexes
                .extend(spoiled.map(|bytes| (file, bytes)));
            stream.spoiled.insert(file);
        }
    }

    /// Spoils so many percent of the checkpoints, while no server runs.
    pub(crate) fn spoil_checkpoints(&mut self, percent: u32) {
        let file = FileNumber::CHECKPOINT;
        for (number, stream) in &mut self.folders {
            let present = stream.disk.content(file);
            if present.is_some() && !stream.is_of_raft() && chance(&mut self.rng, percent) {
                let spoiled = self.versions.spoil(*number, file, present, &mut self.rng);
                stream.disk.put(file, spoiled);
                self.seen.count("spoiled checkpoints");
            }
        }
    }
}
