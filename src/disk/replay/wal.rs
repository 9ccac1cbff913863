//! Reads the WALs of earlier runs, and the Raft logs of earlier formats. *At startup, and in the
//! store commands.*

use super::extents::Extent;
use super::{Failure, Replay, has_stream, relative};
use crate::directory::StoreDirectory;
use crate::raft_logs;
use crate::wal::{has_direct_writes, page_cache_of};
use crate::work::identity;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use trunkline_wal::{ANCHOR_BYTES, Reader};

impl Replay {
    /// Adds the contents of the WALs.
    pub(super) fn read_wal(&mut self, store: &StoreDirectory) -> Result<(), Failure> {
        let mut reader = Reader::new(self.directory.run(), store.wal_cipher());
        if self.directory.is_original() {
            reader.set_page_cache(page_cache_of(store.path()));
        }
        let mut files = self.directory.files.iter().filter(|it| !it.is_early_log());
        if files.all(|name| has_direct_writes(&self.directory.path.join(name.to_string()))) {
            reader.note_direct_writes();
        }
        for name in &self.directory.files {
            let failed = |error| (self.directory.path.join(name.to_string()), error);
            if name.is_early_log() && !self.directory.flush(*name) {
                continue;
            }
            let bytes = self.directory.read(*name).map_err(failed)?;
            let added = reader.add_file(*name, &bytes);
            added.map_err(|_| failed(io::Error::other("it is encrypted with a different key")))?;
        }
        for (run, wal) in &self.witnesses {
            reader.expect(*run, *wal);
        }
        for (stream, member) in raft_logs::read_all(store, self)? {
            reader.add_old(stream, member);
        }
        self.wal = reader.finish();
        let damage = self.wal.damage.iter();
        self.wal_faults.extend(damage.map(ToString::to_string));
        let mut replaced = BTreeSet::new();
        for extent in std::mem::take(&mut self.wal.extents) {
            let segment = store.of(&extent.directory).join(extent.file.name());
            if replaced.contains(&segment) {
                continue;
            }
            match self.add_extent(store, extent) {
                Ok(true) => {}
                Ok(false) => drop(replaced.insert(segment)),
                Err(error) => return Err((segment, error)),
            }
        }
        self.has_unused_extents = !replaced.is_empty();
        self.wal_faults.extend(replaced.iter().map(|segment| {
            let segment = segment.display();
            format!("the write-ahead log has writes for {segment}, which was replaced or moved")
        }));
        Ok(())
    }

    /// Adds an extent (a byte range from the WAL) if it belongs to the current segment file, and
    /// returns whether it does. It may not, because an operator may have restored the segment from
    /// a backup. The check compares the file's identity and the anchor (the bytes that precede the
    /// extent). In a copy of the whole store, only the anchor can be compared.
    fn add_extent(
        &mut self,
        store: &StoreDirectory,
        mut extent: trunkline_wal::Extent,
    ) -> io::Result<bool> {
        let segment = store.of(&extent.directory).join(extent.file.name());
        let file = match self.open(store, &segment) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.removed.push(segment.clone());
                return has_stream(&segment);
            }
            file => file?,
        };
        let is_same = identity(&segment.metadata()?) == extent.anchor.identity;
        // If the WAL is damaged, the anchor's bytes may be among the missing data, so they are not
        // compared. The log detects and reports its own gaps.
        let may_have_gap = self.wal.damage.iter().any(|damage| {
            let streams = damage.streams.as_ref();
            streams.is_none_or(|streams| streams.contains(&extent.directory.number))
        });
        let before = file.read(extent.offset.saturating_sub(ANCHOR_BYTES), ANCHOR_BYTES)?;
        let fits = (is_same || !self.directory.is_original())
            && (may_have_gap || extent.anchor.follows(&before))
            && !file.is_packed();
        if fits {
            file.encrypt(extent.offset, &mut extent.data);
            let stored = Extent {
                offset: file.stored_offset(extent.offset),
                anchor: None,
                data: extent.data,
            };
            let name = relative(store.path(), &segment).to_vec();
            self.extents.0.entry(name).or_default().push(stored);
        }
        Ok(fits)
    }
}
