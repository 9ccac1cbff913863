//! Tracks what the bucket should contain according to this server, and builds checkpoints from that
//! record. A checkpoint is either full, or incremental on top of a full one (its base).
//!
//! Invariants:
//!
//! - The first checkpoint of a writer (one run of a server) is in the bucket before any of that
//!   writer's restore points.
//! - An upload is recorded only after all of its objects are stored.

use crate::format::checkpoints::{Checkpoint, Encoded, Record, Upload};
use crate::format::names::CheckpointName;
use crate::host::Settings;
use crate::survey::HEARTBEAT_INTERVALS;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_log::tap::{Catalog, CatalogStream};

/// Checkpoints up to this size are always written in full.
const SMALL_BYTES: usize = 4 << 10;
/// Maximum age of the base of an incremental checkpoint. This bounds how much of the record is lost
/// with one full checkpoint.
const FULL_EVERY: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct Recorder {
    /// The streams that should exist as of the last stream list, which was taken at `listed_at`.
    records: BTreeMap<u64, Record>,
    catalog: u64,
    pub(super) listed_at: u64,
    /// The store's last checkpoint in the bucket.
    last: CheckpointName,
    attempts: u64,
    /// The records and time of this writer's last checkpoint. `None` before the first.
    stored: Option<(Encoded, Now)>,
    base: Option<Base>,
    /// When the bucket first failed since the last stored checkpoint.
    failed_since: Option<u64>,
    due: Due,
    pub(super) is_out: bool,
}

#[derive(Debug)]
struct Base {
    content: (CheckpointName, Encoded),
    written: Now,
    /// Bytes that incremental checkpoints on this base may still use before a full one is cheaper.
    room: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Due {
    #[default]
    No,
    /// Only if the record changed or the last checkpoint is old.
    IfNeeded,
    Always,
}

/// A checkpoint that is being uploaded.
#[derive(Debug)]
pub(super) struct PendingCheckpoint {
    pub(super) name: CheckpointName,
    pub(super) content: Vec<u8>,
    records: Encoded,
    began: Now,
}

impl Recorder {
    /// Replaces the set of streams that should exist.
    pub(super) fn follow_catalog(&mut self, catalog: Catalog) {
        let mut earlier = std::mem::take(&mut self.records);
        let record = |stream: CatalogStream| {
            let own = Record {
                account: stream.account,
                name: stream.name,
                created: stream.created,
                is_excluded: stream.is_excluded,
                upload: earlier.remove(&stream.number).and_then(|it| it.upload),
            };
            (stream.number, own)
        };
        self.records = catalog.streams.into_iter().map(record).collect();
        self.catalog = catalog.revision;
    }

    /// Resumes after the store's last checkpoint, carrying over its uploads.
    pub(super) fn begin(&mut self, last: CheckpointName, earlier: Option<Checkpoint>) {
        let mut earlier = earlier.unwrap_or_default().records;
        for (number, record) in &mut self.records {
            record.upload = earlier.remove(number).and_then(|it| it.upload);
        }
        self.last = last;
        self.stored = None;
        self.base = None;
        self.due = Due::Always;
    }

    pub(super) fn has_begun(&self) -> bool {
        self.stored.is_some()
    }

    pub(super) fn upload(&mut self, stream: u64) -> Option<&mut Option<Upload>> {
        self.records.get_mut(&stream).map(|it| &mut it.upload)
    }

    /// The name of the full checkpoint that the next one builds on.
    pub(super) fn base(&self) -> Option<CheckpointName> {
        self.base.as_ref().map(|it| it.content.0)
    }

    pub(super) fn forget_base(&mut self) {
        self.base = None;
        self.due = Due::Always;
    }

    pub(super) fn ask_for(&mut self, due: Due) {
        self.due = self.due.max(due);
    }

    pub(super) fn note_failure(&mut self) {
        self.failed_since.get_or_insert(self.listed_at);
    }

    /// Returns the next checkpoint, if one is due.
    pub(super) fn take_draft(
        &mut self,
        (writer, next_bundle): (u64, u64),
        settings: &Settings,
        now: Now,
    ) -> Option<PendingCheckpoint> {
        if self.is_out || self.due == Due::No {
            return None;
        }
        let number = self.last.number + 1;
        let mut head = Checkpoint {
            name: CheckpointName {
                store: self.last.store,
                number,
                time: self.listed_at,
                writer,
                base: number,
                attempt: self.attempts,
            },
            interval: settings.interval_nanos(),
            catalog: self.catalog,
            next_bundle,
            failed_since: self.failed_since,
            records: BTreeMap::new(),
        };
        let all = self.records.iter();
        let records: Encoded = all.map(|(key, it)| (*key, it.to_bytes(&head))).collect();
        // Allow for jitter: stream lists are not exactly one interval apart.
        let heartbeat = settings.interval * HEARTBEAT_INTERVALS - settings.interval / 2;
        let is_known = self
            .stored
            .as_ref()
            .is_some_and(|(earlier, at)| *earlier == records && now.since(*at) < heartbeat);
        if std::mem::take(&mut self.due) == Due::IfNeeded && is_known {
            return None;
        }
        let mut content = head.write(&records, None);
        if let Some(base) = &self.base
            && content.len() > SMALL_BYTES
            && now.since(base.written) < FULL_EVERY
        {
            let changes = head.write(&records, Some(&base.content));
            if changes.len() <= base.room {
                content = changes;
                head.name.base = base.content.0.number;
            }
        }
        self.attempts += 1;
        self.is_out = true;
        Some(PendingCheckpoint {
            name: head.name,
            content,
            records,
            began: now,
        })
    }

    pub(super) fn finish(&mut self, draft: PendingCheckpoint, is_stored: bool) {
        self.is_out = false;
        if !is_stored {
            return self.ask_for(Due::Always);
        }
        match self.base.as_mut().filter(|_| !draft.name.is_full()) {
            Some(base) => base.room = base.room.saturating_sub(draft.content.len()),
            None if draft.name.is_full() => {
                self.base = Some(Base {
                    content: (draft.name, draft.records.clone()),
                    written: draft.began,
                    room: draft.content.len(),
                });
            }
            None => {}
        }
        self.last = draft.name;
        self.failed_since = None;
        self.stored = Some((draft.records, draft.began));
    }
}
