//! Reads the WALs of earlier runs, and the Raft logs of earlier formats. *At startup, and in the
//! store commands.*

use super::extents::Extent;
use super::{PathError, Replay, extent_key, stream_dir_exists};
use crate::directory::StoreDirectory;
use crate::raft_logs;
use crate::wal::{has_direct_writes, page_cache_id, sentinel};
use crate::work::file_identity;
use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::path::Path;
use trunkline_wal::{ANCHOR_BYTES, ReplayReader};

impl Replay {
    /// Adds the contents of the WALs.
    pub(super) fn read_wal(&mut self, store: &StoreDirectory) -> Result<(), PathError> {
        let mut reader = ReplayReader::new(self.directory.run(), store.wal_cipher());
        if self.directory.is_original() {
            reader.set_page_cache(page_cache_id(store.path()));
        }
        let names = &self.directory.files;
        let mut files = names.iter().filter(|name| !name.is_early_log());
        if files.all(|name| has_direct_writes(&self.directory.path.join(name.to_string()))) {
            reader.assume_direct_writes();
        }

        for name in names {
            let with_path = |error| (self.directory.path.join(name.to_string()), error);
            if name.is_early_log() && !self.directory.sync_file(*name) {
                continue;
            }
            let bytes = self.directory.read(*name).map_err(with_path)?;
            let added = reader.add_file(*name, &bytes);
            added
                .map_err(|_| with_path(io::Error::other("it is encrypted with a different key")))?;
        }

        // Startup has removed the sentinels of earlier runs.
        let wals = names.iter().map(|name| (name.run, name.wal_id));
        for (run, wal) in wals.collect::<BTreeSet<_>>() {
            if run >= self.directory.run()
                && sentinel::may_have_failed_write(store.path(), (run, wal))
            {
                reader.expect_failed_write(run, wal);
            }
        }
        for (run, wal) in &self.sentinels {
            reader.expect_wal(*run, *wal);
        }

        for (stream, member) in raft_logs::read_all(store, self)? {
            reader.add_legacy(stream, member);
        }
        self.wal = reader.finish();
        let damage = self.wal.damage.iter();
        self.wal_problems.extend(damage.map(ToString::to_string));
        self.add_extents(store)
    }

    /// Adds the extents that the WALs hold, and reports the segments that they do not fit.
    fn add_extents(&mut self, store: &StoreDirectory) -> Result<(), PathError> {
        let mut replaced_segments = BTreeSet::new();
        for extent in std::mem::take(&mut self.wal.extents) {
            let segment = store
                .stream_path(&extent.directory)
                .join(extent.file.name());
            if replaced_segments.contains(&segment) {
                continue;
            }
            match self.add_extent(store, &segment, extent) {
                Ok(true) => {}
                Ok(false) => drop(replaced_segments.insert(segment)),
                Err(error) => return Err((segment, error)),
            }
        }

        self.has_unused_extents = !replaced_segments.is_empty();
        for segment in &replaced_segments {
            let segment = segment.display();
            self.wal_problems.push(format!(
                "the write-ahead log has writes for {segment}, which was replaced or moved"
            ));
        }
        Ok(())
    }

    /// Adds an extent (a byte range from the WAL) if it belongs to the current segment file, and
    /// returns whether it does. It may not, because an operator may have restored the segment from
    /// a backup. The check compares the file's identity and the anchor (the bytes that precede the
    /// extent). In a copy of the whole store, only the anchor can be compared.
    fn add_extent(
        &mut self,
        store: &StoreDirectory,
        segment: &Path,
        mut extent: trunkline_wal::Extent,
    ) -> io::Result<bool> {
        let file = match self.open(store, segment) {
            Err(error) if error.kind() == ErrorKind::NotFound => {
                self.removed.push(segment.to_owned());
                return stream_dir_exists(segment);
            }
            file => file?,
        };

        let is_same_file = file_identity(&segment.metadata()?) == extent.anchor.identity;
        // If the WAL is damaged, the anchor's bytes may be among the missing data, so they are not
        // compared. The log detects and reports its own gaps.
        let may_have_gap = self.wal.damage.iter().any(|damage| {
            let streams = damage.streams.as_ref();
            streams.is_none_or(|streams| streams.contains(&extent.directory.number))
        });
        let anchor_bytes = file.read(extent.offset.saturating_sub(ANCHOR_BYTES), ANCHOR_BYTES)?;
        let matches_segment = (is_same_file || !self.directory.is_original())
            && (may_have_gap || extent.anchor.matches(&anchor_bytes))
            && !file.is_compressed();

        if matches_segment {
            file.encrypt(extent.offset, &mut extent.data);
            let stored = Extent {
                offset: file.stored_offset(extent.offset),
                anchor: None,
                data: extent.data,
            };
            let key = extent_key(store.path(), segment).to_vec();
            self.extents.0.entry(key).or_default().push(stored);
        }
        Ok(matches_segment)
    }
}
