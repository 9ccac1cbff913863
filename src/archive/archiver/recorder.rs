//! Tracks what the bucket should contain according to this server, and builds checkpoints from that
//! record. A checkpoint is either full, or incremental on top of a full one (its base).
//!
//! Invariants:
//!
//! - The first checkpoint of a writer (one run of a server) is in the bucket before any of that
//!   writer's restore points.
//! - An upload is recorded only after all of its objects are stored.

use crate::checkpoint_scan::HEARTBEAT_INTERVALS;
use crate::format::checkpoints::{Checkpoint, EncodedRecords, StreamRecord, Upload};
use crate::format::names::CheckpointName;
use crate::host::Settings;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_log::tap::Catalog;

/// Checkpoints up to this size are always written in full.
const ALWAYS_FULL_BYTES_MAX: usize = 4 << 10;
/// Maximum age of the base of an incremental checkpoint. This bounds how much of the record is lost
/// with one full checkpoint.
const FULL_CHECKPOINT_INTERVAL: Duration = Duration::from_secs(3600);

#[derive(Debug, Default)]
pub(super) struct CheckpointBuilder {
    /// The streams that should exist as of the last stream list, which was taken at `listed_at`.
    records: BTreeMap<u64, StreamRecord>,
    catalog_revision: u64,
    pub(super) listed_at: u64,
    /// The store's last checkpoint in the bucket.
    last_name: CheckpointName,
    attempts: u64,
    /// The records and time of this writer's last checkpoint. `None` before the first.
    last_written: Option<(EncodedRecords, MonoTime)>,
    base: Option<BaseCheckpoint>,
    /// The value of `listed_at` when the bucket first failed since the last stored checkpoint.
    failed_since: Option<u64>,
    due: CheckpointDue,
    pub(super) is_in_flight: bool,
}

#[derive(Debug)]
struct BaseCheckpoint {
    content: (CheckpointName, EncodedRecords),
    written_at: MonoTime,
    /// Bytes that incremental checkpoints on this base may still use before a full one is cheaper.
    incremental_bytes_left: usize,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum CheckpointDue {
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
    records: EncodedRecords,
    started_at: MonoTime,
}

impl CheckpointBuilder {
    /// Replaces the set of streams that should exist.
    pub(super) fn apply_catalog(&mut self, catalog: Catalog) {
        let mut previous = std::mem::take(&mut self.records);
        for stream in catalog.streams {
            let record = StreamRecord {
                account: stream.account,
                name: stream.name,
                created: stream.created,
                is_excluded: stream.is_excluded,
                upload: previous
                    .remove(&stream.number)
                    .and_then(|existing| existing.upload),
            };
            self.records.insert(stream.number, record);
        }
        self.catalog_revision = catalog.revision;
    }

    /// Resumes after the store's last checkpoint, carrying over its uploads.
    pub(super) fn resume(&mut self, last: CheckpointName, previous: Option<Checkpoint>) {
        let mut previous = previous.unwrap_or_default().records;
        for (number, record) in &mut self.records {
            record.upload = previous.remove(number).and_then(|existing| existing.upload);
        }
        self.last_name = last;
        self.last_written = None;
        self.base = None;
        self.due = CheckpointDue::Always;
    }

    pub(super) fn has_started(&self) -> bool {
        self.last_written.is_some()
    }

    pub(super) fn upload_mut(&mut self, stream: u64) -> Option<&mut Option<Upload>> {
        self.records
            .get_mut(&stream)
            .map(|existing| &mut existing.upload)
    }

    /// The name of the full checkpoint that the next one builds on.
    pub(super) fn base(&self) -> Option<CheckpointName> {
        self.base.as_ref().map(|existing| existing.content.0)
    }

    pub(super) fn clear_base(&mut self) {
        self.base = None;
        self.due = CheckpointDue::Always;
    }

    pub(super) fn request(&mut self, due: CheckpointDue) {
        self.due = self.due.max(due);
    }

    pub(super) fn record_failure(&mut self) {
        self.failed_since.get_or_insert(self.listed_at);
    }

    /// Returns the next checkpoint, if one is due.
    pub(super) fn poll_checkpoint(
        &mut self,
        writer: u64,
        next_bundle: u64,
        settings: &Settings,
        now: MonoTime,
    ) -> Option<PendingCheckpoint> {
        if self.is_in_flight || self.due == CheckpointDue::No {
            return None;
        }

        let number = self.last_name.number + 1;
        let mut checkpoint = Checkpoint {
            name: CheckpointName {
                store: self.last_name.store,
                number,
                time: self.listed_at,
                writer,
                base: number,
                attempt: self.attempts,
            },
            interval: settings.interval_nanos(),
            catalog_revision: self.catalog_revision,
            next_bundle,
            failed_since: self.failed_since,
            records: BTreeMap::new(),
        };
        let entries = self.records.iter();
        let records: EncodedRecords = entries
            .map(|(key, existing)| (*key, existing.to_bytes(&checkpoint)))
            .collect();

        // Allow for jitter: stream lists are not exactly one interval apart.
        let heartbeat = settings.interval * HEARTBEAT_INTERVALS - settings.interval / 2;
        let is_unchanged = self
            .last_written
            .as_ref()
            .is_some_and(|(previous, at)| *previous == records && now.since(*at) < heartbeat);
        if std::mem::take(&mut self.due) == CheckpointDue::IfNeeded && is_unchanged {
            return None;
        }

        // Prefer an incremental checkpoint while its base is recent and it saves enough bytes.
        let mut content = checkpoint.write(&records, None);
        if let Some(base) = &self.base
            && content.len() > ALWAYS_FULL_BYTES_MAX
            && now.since(base.written_at) < FULL_CHECKPOINT_INTERVAL
        {
            let incremental = checkpoint.write(&records, Some(&base.content));
            if incremental.len() <= base.incremental_bytes_left {
                content = incremental;
                checkpoint.name.base = base.content.0.number;
            }
        }

        self.attempts += 1;
        self.is_in_flight = true;
        Some(PendingCheckpoint {
            name: checkpoint.name,
            content,
            records,
            started_at: now,
        })
    }

    pub(super) fn finish(&mut self, pending: PendingCheckpoint, is_stored: bool) {
        self.is_in_flight = false;
        if !is_stored {
            return self.request(CheckpointDue::Always);
        }

        if pending.name.is_full() {
            self.base = Some(BaseCheckpoint {
                content: (pending.name, pending.records.clone()),
                written_at: pending.started_at,
                incremental_bytes_left: pending.content.len(),
            });
        } else if let Some(base) = &mut self.base {
            let bytes = pending.content.len();
            base.incremental_bytes_left = base.incremental_bytes_left.saturating_sub(bytes);
        }

        self.last_name = pending.name;
        self.failed_since = None;
        self.last_written = Some((pending.records, pending.started_at));
    }
}
