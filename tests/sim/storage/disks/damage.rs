//! What happens to the files while no server runs: bits change, files go, or an older copy of the
//! whole store comes back.

use super::wal::WalFiles;
use super::{Disks, Mutant};
use crate::chance::{chance, pick};
use std::sync::Arc;
use trunkline::log::testing::Disk;
use trunkline::log::{FileNumber, StreamDirectory};
use trunkline::wal::BLOCK;

/// All files of a store at one time. The default has none.
#[derive(Debug, Default)]
pub(crate) struct Backup {
    folders: Vec<(Arc<StreamDirectory>, Files)>,
    wal: WalFiles,
}

type Files = Vec<(FileNumber, Vec<u8>)>;

/// The sector with the head of a segment. Its loss is that of the whole file.
const HEAD_SECTOR: usize = 512;

impl Disks {
    pub(crate) fn backup(&self) -> Backup {
        let files = |disk: &Disk| {
            let all = disk.list().into_iter();
            all.filter_map(|(file, _)| Some((file, disk.content(file)?.to_vec())))
                .collect()
        };
        let folders = self.folders.values();
        Backup {
            folders: folders
                .map(|it| (Arc::clone(&it.directory), files(&it.disk)))
                .collect(),
            wal: self.wal.stored.clone(),
        }
    }

    pub(crate) fn put_back(&mut self, backup: &Backup) {
        self.folders.clear();
        self.wal.stored = backup.wal.clone();
        self.wal.page_cache += 1;
        for (directory, files) in &backup.folders {
            for (file, content) in files {
                let disk = &mut self.folder(directory).disk;
                disk.put(*file, Some(content.clone()));
            }
        }
    }

    /// Changes a bit, or shortens or removes a file or a directory. Says which.
    pub(crate) fn damage(&mut self) -> Option<String> {
        if chance(&mut self.rng, 40) {
            return self.wal.damage();
        }
        let all = self
            .folders
            .iter()
            .filter(|it| !it.1.disk.list().is_empty());
        let numbers: Vec<u64> = all.map(|(number, _)| *number).collect();
        let number = numbers.first().map(|_| *pick(&mut self.rng, &numbers))?;
        self.damage_folder(number)
    }

    /// The same for the directory of one stream.
    pub(crate) fn damage_stream(&mut self, stream: &str) -> Option<String> {
        self.damage_folder(self.number_of(stream)?)
    }

    /// Changes a bit of the first copy of these bytes, in a segment or else in a WAL.
    pub(crate) fn flip_in(&mut self, bytes: &[u8]) -> Option<String> {
        for folder in self.folders.values_mut() {
            for (file, _) in folder.disk.list() {
                if let Some(at) = memchr::memmem::find(folder.disk.content(file)?, bytes) {
                    folder.disk.flip_bit_at(file, at);
                    return Some(format!("{} has a wrong bit at {at}", file.name()));
                }
            }
        }
        self.wal.flip_in(bytes)
    }

    /// Zeroes the block of a segment that has these bytes, except for the head of the file.
    pub(crate) fn lose_block_with(&mut self, bytes: &[u8]) -> Option<String> {
        self.wal.replay(&mut self.folders);
        self.folders.values_mut().find_map(|folder| {
            let mut files = folder.disk.list().into_iter();
            let (file, at) = files.find_map(|(file, _)| {
                let content = folder.disk.content(file).filter(|_| file.is_segment())?;
                Some((file, memchr::memmem::find(content, bytes)?))
            })?;
            folder.is_touched = chance(&mut self.rng, 80);
            lose_block(&mut folder.disk, file, at)
        })
    }

    /// Lets some bits of a stream change, or a block of one file land in another one. A server
    /// without replicas must notice such damage.
    pub(crate) fn flip(&mut self, stream: &str, bits: u32) {
        // Damage at an anchor costs the batches behind it, which the log cannot report.
        self.wal.replay(&mut self.folders);
        let number = self.number_of(stream);
        let Some(folder) = number.and_then(|it| self.folders.get_mut(&it)) else {
            return;
        };
        folder.is_touched = match self.mutant {
            Mutant::None => chance(&mut self.rng, 30),
            mutant => mutant != Mutant::SilentDamage,
        };

        let ignores_salt = self.mutant == Mutant::IgnoreSalt;
        if ignores_salt || (self.mutant == Mutant::None && chance(&mut self.rng, 30)) {
            return folder.disk.misdirect(ignores_salt);
        }
        for _ in 0..bits {
            if let Some((file, at)) = folder.disk.flip_used_bit()
                && self.mutant == Mutant::CutAtDamage
            {
                folder.disk.truncate(file, at);
            }
        }
    }

    /// Changes a record of one of the streams, as [`Disk::forge_record`] does.
    #[allow(dead_code, reason = "for the fuzz target")]
    pub(crate) fn forge(&mut self, stream: usize, record: usize, at: usize, bytes: &[u8]) {
        let stream = stream % self.folders.len().max(1);
        if let Some(folder) = self.folders.values_mut().nth(stream) {
            folder.disk.forge_record(record, at, bytes);
        }
    }

    pub(super) fn number_of(&self, stream: &str) -> Option<u64> {
        let mut all = self.folders.values();
        let found = all.find(|it| it.directory.stream == stream && it.has_stream());
        found.map(|it| it.directory.number)
    }

    fn damage_folder(&mut self, number: u64) -> Option<String> {
        let folder = self.folders.get_mut(&number)?;
        let files = folder.disk.list();
        let (file, bytes) = files.first().map(|_| *pick(&mut self.rng, &files))?;
        let what = match self.rng.below(7) {
            0 => {
                let end = u32::try_from(bytes).expect("small").clamp(1, 4_000);
                let at = self.rng.below(end);
                folder.disk.truncate(file, at as usize);
                format!("{} is cut at {at}", file.name())
            }
            1 => {
                folder.disk.put(file, None);
                format!("{} is removed", file.name())
            }
            2 => {
                folder.disk = Disk::new(number);
                "it is removed".to_owned()
            }
            3 => {
                let at = self.rng.below(u32::try_from(bytes).expect("small").max(1));
                lose_block(&mut folder.disk, file, at as usize)?
            }
            _ => format!("a bit changes at {:?}", folder.disk.flip_used_bit()?),
        };
        Some(format!("{:?}: {what}", folder.directory))
    }
}

fn lose_block(disk: &mut Disk, file: FileNumber, at: usize) -> Option<String> {
    let mut content = disk.content(file)?.to_vec();
    let start = at / BLOCK * BLOCK;
    let end = content.len().min(start + BLOCK);
    content.get_mut(start.max(HEAD_SECTOR)..end)?.fill(0);
    disk.put(file, Some(content));
    Some(format!("{} loses its block at {start}", file.name()))
}
