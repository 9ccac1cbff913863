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
use super::restore::{Content, failure, refusal};
use crate::api::BackupState;
use crate::backup::Entry;
use crate::backup::nats_files::block::{self, Records};
use crate::backup::nats_files::index::Index;
use crate::backup::nats_files::{meta, progress};
use crate::consumer::BackupProgress;
use crate::consumer::config::ConsumerConfig;
use crate::errors::ApiError;
use crate::json::Time;
use crate::stream::Rest;
use crate::stream::core::Core;
use crate::stream::follower::Follower;
use std::fmt::Debug;
use trunkline_base::budget::price;
use trunkline_log::{Change, Forgotten, Sequence};

#[derive(Debug, Default)]
pub(super) struct LegacyRestore {
    /// The stream's original name, on which the checksums depend.
    name: Option<String>,
    index: Option<Index>,
    /// The position of the sweep: the next sequence to look up in the index, and the first block
    /// that may contain it.
    sweep: Option<(Sequence, u32)>,
    /// The current block. `block_number` is its number, and `read_offset` the offset of its next
    /// record.
    block: Vec<u8>,
    number: u32,
    read: usize,
    /// The last assigned sequence, and its timestamp.
    last: (Sequence, u64),
    /// The consumer whose configuration was read last. Its progress file may follow.
    consumer: Option<(String, ConsumerConfig)>,
}

/// Maximum size of a `meta.inf`.
const META_BYTES_MAX: usize = 1 << 20;

impl LegacyRestore {
    pub(super) fn take_file(
        &mut self,
        content: &mut Content,
        stream: &mut Core,
        name: &str,
        bytes: Vec<u8>,
    ) -> Result<(), ApiError> {
        stream
            .log
            .meter
            .count(price::STREAM_REQUEST + bytes.len() / price::COPIED);
        let parts: Vec<&str> = name.splitn(4, '/').collect();
        if name.ends_with("meta.inf") && bytes.len() > META_BYTES_MAX {
            return Err(failure("a configuration is too long"));
        }
        match (&parts[..], &self.name) {
            (["meta.inf"], None) => {
                let config: serde_json::Value = serde_json::from_slice(&bytes).unwrap_or_default();
                let name = config["name"]
                    .as_str()
                    .ok_or_else(|| failure("meta.inf cannot be read"))?;
                self.name = Some(name.to_owned());
            }
            (_, None) => return Err(failure("expected meta.inf first")),
            (["errors.txt"], _) => {
                return Err(failure(
                    "the server that made the backup has noted an error in it",
                ));
            }
            (["msgs", "index.db"], Some(name)) => {
                self.index = Index::read(&bytes, name, None);
                self.sweep = Some((1, 0));
            }
            (["msgs", file], _) if file.strip_suffix(".idx").is_some() => {
                return Err(failure(
                    "archives of nats-server 2.9 and older are not supported by this server",
                ));
            }
            (["msgs", file], _) => {
                if let Some(number) = file.strip_suffix(".blk").and_then(|it| it.parse().ok()) {
                    let plain = block::unpack(bytes)
                        .map_err(|why| failure(format_args!("block {number}: {why}")))?;
                    self.block = plain;
                    self.number = number;
                    self.read = 0;
                }
            }
            (["obs", name, "meta.inf"], _) => {
                // The previous consumer, if any, had no progress file.
                self.add_consumer(content, stream, &[])?;
                let (config, _) = meta::read(&bytes).map_err(|why| refusal(name, &why))?;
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
        content: &mut Content,
        stream: &Core,
        state: &[u8],
    ) -> Result<(), ApiError> {
        let Some((name, config)) = self.consumer.take() else {
            return Ok(());
        };
        let progress =
            progress::read(state).ok_or_else(|| refusal(&name, &"its state is damaged"))?;
        let own = BackupConsumer {
            state: BackupProgress::of_portable(&progress, &config),
            config,
        };
        content.add_consumer(stream, &name, own, state.len())
    }

    pub(super) fn has_records(&self) -> bool {
        self.read < self.block.len() || self.due_sweep().is_some()
    }

    /// Returns the sweep's position, once the blocks have reached the index's last sequence.
    fn due_sweep(&self) -> Option<(Sequence, u32)> {
        let index = self.index.as_ref()?;
        self.sweep.filter(|_| index.last <= self.last.0)
    }

    /// Removes the next message if the index does not list it as live.
    fn sweep_on(&mut self, follower: &mut Follower<'_>, (from, number): (Sequence, u32)) -> Rest {
        follower.core.log.meter.count(price::RECORD);
        let index = self.index.as_ref().filter(|index| from <= index.last);
        let next = index.and_then(|it| Some((it, follower.core.log.first_in(from, it.last)?)));
        let Some((index, sequence)) = next else {
            self.sweep = None;
            return Rest::More;
        };
        let mut blocks = index.blocks.range(number..);
        let block = blocks.find(|(_, it)| it.last >= sequence);
        if !block.is_some_and(|(_, it)| it.is_alive(sequence)) {
            match follower.apply(&Change::Remove(sequence, sequence)) {
                Forgotten::All => {}
                Forgotten::More | Forgotten::Waiting => return Rest::Reading,
            }
        }
        self.sweep = Some((sequence + 1, block.map_or(u32::MAX, |(number, _)| *number)));
        Rest::More
    }

    /// Applies a bounded number of records from the current block, or one step of the index sweep.
    pub(super) fn take_records(
        &mut self,
        content: &mut Content,
        follower: &mut Follower<'_>,
    ) -> Result<Rest, ApiError> {
        if let Some(place) = self.due_sweep() {
            return Ok(self.sweep_on(follower, place));
        }
        let number = self.number;
        let slice = follower.core.log.slice();
        let checksum = block::checksum(self.name.as_deref().unwrap_or_default(), number);
        let mut records = Records::new(&self.block[self.read..], checksum);
        while records.bytes_left() > 0 && !follower.core.log.meter.has_reached(slice) {
            let record = records
                .next()
                .ok_or_else(|| failure(format_args!("block {number} is damaged")))?;
            let sequence = record.sequence;
            let time = record.time;
            follower.core.log.meter.count(price::RECORD);
            match record.content {
                block::Content::Message(message)
                    if sequence >= follower.core.log.next_sequence() =>
                {
                    let name = message.subject.as_bytes();
                    let headers = message.headers;
                    let payload = message.payload;
                    content.take_message(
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
                        Forgotten::All => {}
                        Forgotten::More | Forgotten::Waiting => return Ok(Rest::Reading),
                    }
                }
                block::Content::Unusable => {
                    return Err(failure(format_args!(
                        "message sequence {sequence} has no valid subject"
                    )));
                }
                _ => {}
            }
            self.last = self.last.max((sequence, time));
            self.read = self.block.len() - records.bytes_left();
        }
        Ok(Rest::More)
    }

    /// Finalizes the restored content at the end of the backup.
    pub(super) fn finish(mut self, content: &mut Content, stream: &Core) -> Result<(), ApiError> {
        self.add_consumer(content, stream, &[])?;
        let indexed = self.index.map(|index| (index.last, index.last_time));
        let (last_seq, time) = self.last.max(indexed.unwrap_or_default());
        content.state = Some(BackupState {
            last_seq,
            last_ts: Time::since_epoch(time),
            ..BackupState::default()
        });
        Ok(())
    }
}
