//! Restores a backup from nats-server 2.10 to 2.14, which contains the files of a stream's
//! directory: its configuration, its blocks in order, its index, and then its consumers. Early 2.10
//! versions put the index before the blocks.
//!
//! Tombstones are applied as they are read. A *sweep* over the index then removes the messages
//! whose removal left no trace in the blocks. An index that is newer than the blocks is ignored,
//! because the backup lacks the messages that replaced the removed ones.
//!
//! Invariant: file names in the backup are only compared, and never used as paths.

use super::checks::{consumer_error, invalid_subject, restore_error};
use super::content::RestoredContent;
use crate::api::BackupState;
use crate::backup::nats_files::block::{self, Records};
use crate::backup::nats_files::index::Index;
use crate::backup::nats_files::{meta, progress};
use crate::backup::{BackupConsumer, Entry};
use crate::consumer::BackupProgress;
use crate::consumer::config::ConsumerConfig;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::SliceStatus;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use std::fmt::Debug;
use trunkline_base::budget::cost;
use trunkline_log::{Change, RemovalProgress, Sequence};

#[derive(Debug, Default)]
pub(super) struct LegacyRestore {
    /// The stream's original name, on which the checksums depend.
    stream_name: Option<String>,
    index: Option<Index>,
    sweep: Option<Sweep>,
    /// The current block. `block_number` is its number, and `read_offset` the offset of its next
    /// record.
    block: Vec<u8>,
    block_number: u32,
    read_offset: usize,
    last_assigned: AssignedSequence,
    /// The consumer whose configuration was read last. Its progress file may follow.
    consumer: Option<PendingConsumer>,
}

/// The position of the sweep.
#[derive(Clone, Copy, Debug)]
struct Sweep {
    /// The next sequence to look up in the index.
    next: Sequence,
    /// The first block that may contain that sequence.
    block: u32,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct AssignedSequence {
    sequence: Sequence,
    time: u64,
}

#[derive(Debug)]
struct PendingConsumer {
    name: String,
    config: ConsumerConfig,
}

/// Maximum size of a `meta.inf`.
const META_BYTES_MAX: usize = 1 << 20;

impl LegacyRestore {
    pub(super) fn handle_file(
        &mut self,
        content: &mut RestoredContent,
        stream: &mut Core,
        name: &str,
        bytes: Vec<u8>,
    ) -> Result<(), ApiError> {
        let steps = cost::STREAM_REQUEST + bytes.len() / cost::COPIED_BYTES_PER_STEP;
        stream.log.meter.count(steps);
        if name.ends_with("meta.inf") && bytes.len() > META_BYTES_MAX {
            return Err(restore_error("a configuration is too long"));
        }

        let parts: Vec<&str> = name.splitn(4, '/').collect();
        let pending_name = self.consumer.as_ref().map(|consumer| &*consumer.name);
        match (&parts[..], &self.stream_name) {
            (["meta.inf"], None) => {
                let config: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
                let name = config["name"]
                    .as_str()
                    .ok_or_else(|| restore_error("meta.inf cannot be read"))?;
                self.stream_name = Some(name.to_owned());
            }
            (_, None) => return Err(restore_error("expected meta.inf first")),
            (["errors.txt"], _) => {
                return Err(restore_error(
                    "the server that made the backup has noted an error in it",
                ));
            }
            (["msgs", "index.db"], Some(name)) => {
                self.index = Index::read(&bytes, name, None);
                self.sweep = Some(Sweep { next: 1, block: 0 });
            }
            (["msgs", file], _) if file.ends_with(".idx") => {
                return Err(restore_error(
                    "archives of nats-server 2.9 and older are not supported by this server",
                ));
            }
            (["msgs", file], _) => {
                if let Some(Ok(number)) = file.strip_suffix(".blk").map(str::parse) {
                    self.block = block::decompress(bytes).map_err(|reason| {
                        restore_error(format_args!("block {number}: {reason}"))
                    })?;
                    self.block_number = number;
                    self.read_offset = 0;
                }
            }
            (["obs", name, "meta.inf"], _) => {
                // The previous consumer, if any, had no progress file.
                self.add_consumer(content, stream, &[])?;
                let (config, _) =
                    meta::read(&bytes).map_err(|reason| consumer_error(name, &reason))?;
                let name = (*name).to_owned();
                self.consumer = Some(PendingConsumer { name, config });
            }
            (["obs", name, "o.dat"], _) if pending_name == Some(name) => {
                self.add_consumer(content, stream, &bytes)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn add_consumer(
        &mut self,
        content: &mut RestoredContent,
        stream: &Core,
        state: &[u8],
    ) -> Result<(), ApiError> {
        let Some(PendingConsumer { name, config }) = self.consumer.take() else {
            return Ok(());
        };

        let progress =
            progress::read(state).ok_or_else(|| consumer_error(&name, &"its state is damaged"))?;
        let consumer = BackupConsumer {
            state: BackupProgress::from_portable(&progress, &config),
            config,
        };
        content.add_consumer(stream, &name, consumer, state.len())
    }

    pub(super) fn has_records(&self) -> bool {
        self.read_offset < self.block.len() || self.due_sweep().is_some()
    }

    /// Returns the sweep's position, once the blocks have reached the index's last sequence.
    fn due_sweep(&self) -> Option<Sweep> {
        if self.index.as_ref()?.last_sequence > self.last_assigned.sequence {
            return None;
        }
        self.sweep
    }

    /// Removes the next message if the index does not list it as live.
    fn sweep_step(&mut self, follower: &mut Follower<'_>, sweep: Sweep) -> SliceStatus {
        follower.core.log.meter.count(cost::TLS_RECORD);
        if let Some(index) = &self.index
            && sweep.next <= index.last_sequence
            && let Some(sequence) = follower.core.log.first_in(sweep.next, index.last_sequence)
        {
            let mut blocks = index.blocks.range(sweep.block..);
            let found = blocks.find(|(_, block)| block.last >= sequence);
            let is_live = found.is_some_and(|(_, block)| block.is_live(sequence));
            if !is_live && !try_remove(follower, sequence) {
                return SliceStatus::Reading;
            }

            self.sweep = Some(Sweep {
                next: sequence + 1,
                block: found.map_or(u32::MAX, |(number, _)| *number),
            });
        } else {
            self.sweep = None;
        }
        SliceStatus::More
    }

    /// Applies a bounded number of records from the current block, or one step of the index sweep.
    pub(super) fn apply_records(
        &mut self,
        content: &mut RestoredContent,
        follower: &mut Follower<'_>,
    ) -> Result<SliceStatus, ApiError> {
        if let Some(sweep) = self.due_sweep() {
            return Ok(self.sweep_step(follower, sweep));
        }

        let block_number = self.block_number;
        let slice_end = follower.core.log.slice_end();
        let stream_name = self.stream_name.as_deref().unwrap_or_default();
        let checksum = block::checksum(stream_name, block_number);
        let mut records = Records::new(&self.block[self.read_offset..], checksum);
        while records.bytes_left() > 0 && !follower.core.log.meter.has_reached(slice_end) {
            let record = records
                .next()
                .ok_or_else(|| restore_error(format_args!("block {block_number} is damaged")))?;
            let sequence = record.sequence;
            let time = record.time;
            follower.core.log.meter.count(cost::TLS_RECORD);

            match record.content {
                block::Content::Message(message)
                    if sequence >= follower.core.log.next_sequence() =>
                {
                    let entry = Entry {
                        name: message.subject.as_bytes(),
                        time: time.cast_signed(),
                        sequence,
                        headers: message.headers,
                        payload: message.payload,
                    };
                    content.handle_message(follower, &entry)?;
                }
                block::Content::Tombstone => {
                    if follower.core.log.contains(sequence) && !try_remove(follower, sequence) {
                        return Ok(SliceStatus::Reading);
                    }
                }
                block::Content::InvalidSubject => return Err(invalid_subject(sequence)),
                _ => {}
            }

            self.last_assigned = self.last_assigned.max(AssignedSequence { sequence, time });
            self.read_offset = self.block.len() - records.bytes_left();
        }
        Ok(SliceStatus::More)
    }

    /// Finalizes the restored content at the end of the backup.
    pub(super) fn finish(
        mut self,
        content: &mut RestoredContent,
        stream: &Core,
    ) -> Result<(), ApiError> {
        self.add_consumer(content, stream, &[])?;

        if let Some(index) = self.index {
            self.last_assigned = self.last_assigned.max(AssignedSequence {
                sequence: index.last_sequence,
                time: index.last_time,
            });
        }
        content.state = Some(BackupState {
            last_seq: self.last_assigned.sequence,
            last_ts: Time::since_epoch(self.last_assigned.time),
            ..BackupState::default()
        });
        Ok(())
    }
}

/// Removes a message. Returns `false` if the removal must be repeated later.
fn try_remove(follower: &mut Follower<'_>, sequence: Sequence) -> bool {
    follower.apply(&Change::Remove(sequence, sequence)) == RemovalProgress::Done
}
