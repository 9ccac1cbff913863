//! Restores a backup from nats-server 2.10 to 2.14, which contains the files of a stream's
//! directory: its configuration, its blocks in order, its index, and then its consumers. Early 2.10
//! versions put the index before the blocks.
//!
//! Tombstones are applied as they are read. A *sweep* over the index then removes the messages
//! whose removal left no trace in the blocks. An index that is newer than the blocks is ignored,
//! because the backup lacks the messages that replaced the removed ones.
//!
//! Invariant: file names in the backup are only compared, and never used as paths.

use super::BackupConsumer;
use super::restore::{RestoredContent, consumer_error, restore_error};
use crate::api::BackupState;
use crate::backup::Entry;
use crate::backup::nats_files::block::{self, Records};
use crate::backup::nats_files::index::Index;
use crate::backup::nats_files::{meta, progress};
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
    /// The position of the sweep: the next sequence to look up in the index, and the first block
    /// that may contain it.
    sweep: Option<(Sequence, u32)>,
    /// The current block. `block_number` is its number, and `read_offset` the offset of its next
    /// record.
    block: Vec<u8>,
    block_number: u32,
    read_offset: usize,
    /// The last assigned sequence, and its timestamp.
    last_assigned: (Sequence, u64),
    /// The consumer whose configuration was read last. Its progress file may follow.
    consumer: Option<(String, ConsumerConfig)>,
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
        stream
            .log
            .meter
            .count(cost::STREAM_REQUEST + bytes.len() / cost::COPIED_BYTES_PER_STEP);
        let parts: Vec<&str> = name.splitn(4, '/').collect();
        if name.ends_with("meta.inf") && bytes.len() > META_BYTES_MAX {
            return Err(restore_error("a configuration is too long"));
        }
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
                self.sweep = Some((1, 0));
            }
            (["msgs", file], _) if file.strip_suffix(".idx").is_some() => {
                return Err(restore_error(
                    "archives of nats-server 2.9 and older are not supported by this server",
                ));
            }
            (["msgs", file], _) => {
                if let Some(number) = file.strip_suffix(".blk").and_then(|it| it.parse().ok()) {
                    let decompressed = block::decompress(bytes).map_err(|reason| {
                        restore_error(format_args!("block {number}: {reason}"))
                    })?;
                    self.block = decompressed;
                    self.block_number = number;
                    self.read_offset = 0;
                }
            }
            (["obs", name, "meta.inf"], _) => {
                // The previous consumer, if any, had no progress file.
                self.add_consumer(content, stream, &[])?;
                let (config, _) =
                    meta::read(&bytes).map_err(|reason| consumer_error(name, &reason))?;
                self.consumer = Some(((*name).to_owned(), config));
            }
            (["obs", name, "o.dat"], _)
                if self.consumer.as_ref().is_some_and(|it| it.0 == *name) =>
            {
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
        let Some((name, config)) = self.consumer.take() else {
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
    fn due_sweep(&self) -> Option<(Sequence, u32)> {
        let index = self.index.as_ref()?;
        self.sweep
            .filter(|_| index.last_sequence <= self.last_assigned.0)
    }

    /// Removes the next message if the index does not list it as live.
    fn sweep_step(
        &mut self,
        follower: &mut Follower<'_>,
        from: Sequence,
        block_number: u32,
    ) -> SliceStatus {
        follower.core.log.meter.count(cost::TLS_RECORD);
        let index = self
            .index
            .as_ref()
            .filter(|index| from <= index.last_sequence);
        let next =
            index.and_then(|it| Some((it, follower.core.log.first_in(from, it.last_sequence)?)));
        let Some((index, sequence)) = next else {
            self.sweep = None;
            return SliceStatus::More;
        };
        let mut blocks = index.blocks.range(block_number..);
        let block = blocks.find(|(_, it)| it.last >= sequence);
        if !block.is_some_and(|(_, it)| it.is_live(sequence)) {
            match follower.apply(&Change::Remove(sequence, sequence)) {
                RemovalProgress::Done => {}
                RemovalProgress::More | RemovalProgress::Waiting => return SliceStatus::Reading,
            }
        }
        self.sweep = Some((
            sequence + 1,
            block.map_or(u32::MAX, |(block_number, _)| *block_number),
        ));
        SliceStatus::More
    }

    /// Applies a bounded number of records from the current block, or one step of the index sweep.
    pub(super) fn apply_records(
        &mut self,
        content: &mut RestoredContent,
        follower: &mut Follower<'_>,
    ) -> Result<SliceStatus, ApiError> {
        if let Some((from, block_number)) = self.due_sweep() {
            return Ok(self.sweep_step(follower, from, block_number));
        }
        let block_number = self.block_number;
        let slice_end = follower.core.log.slice_end();
        let checksum = block::checksum(
            self.stream_name.as_deref().unwrap_or_default(),
            block_number,
        );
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
                    let name = message.subject.as_bytes();
                    let headers = message.headers;
                    let payload = message.payload;
                    content.handle_message(
                        follower,
                        &Entry {
                            name,
                            time: time.cast_signed(),
                            sequence,
                            headers,
                            payload,
                        },
                    )?;
                }
                block::Content::Tombstone if follower.core.log.contains(sequence) => {
                    match follower.apply(&Change::Remove(sequence, sequence)) {
                        RemovalProgress::Done => {}
                        RemovalProgress::More | RemovalProgress::Waiting => {
                            return Ok(SliceStatus::Reading);
                        }
                    }
                }
                block::Content::InvalidSubject => {
                    return Err(restore_error(format_args!(
                        "message sequence {sequence} has no valid subject"
                    )));
                }
                _ => {}
            }
            self.last_assigned = self.last_assigned.max((sequence, time));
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
        let indexed = self
            .index
            .map(|index| (index.last_sequence, index.last_time));
        let (last_seq, time) = self.last_assigned.max(indexed.unwrap_or_default());
        content.state = Some(BackupState {
            last_seq,
            last_ts: Time::since_epoch(time),
            ..BackupState::default()
        });
        Ok(())
    }
}
