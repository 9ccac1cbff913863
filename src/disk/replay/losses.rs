//! Handles streams whose last messages may have been lost with a damaged or missing WAL, or in a
//! power cut before their fsync. *At startup, and in the store commands.*
//!
//! The number of acknowledged messages that such a stream has lost is unknown, but at most
//! `DEFERRED_MESSAGES_MAX`. The stream therefore gets an end mark (a file that records where its
//! log ends) that many sequences beyond its last message. Its log then reports the sequences in
//! between as lost, and never reuses them. After a power cut, the stream reports and skips those
//! sequences itself.

use super::{Failure, Replay};
use crate::directory::{CHECKPOINT, Found, StoreDirectory};
use crate::removal::remove_file;
use bytes::Bytes;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trunkline_jetstream::catalog::Entry;
use trunkline_log::{Applied, FileNumber, Opened, Opening, Step, Work, ends_at_mark};
use trunkline_os::progress;
use trunkline_wal::DEFERRED_MESSAGES_MAX;

const _: () = assert!(DEFERRED_MESSAGES_MAX <= trunkline_log::EARLY_SEQUENCES_MAX);

/// The directory of an affected stream, and its new end mark.
#[derive(Debug)]
pub(super) struct Loss {
    stream: PathBuf,
    end_mark: Vec<u8>,
    /// `true` if a damaged WAL caused the loss, and `false` if a power cut did.
    is_damage: bool,
}

impl Loss {
    pub(super) fn make_durable(&self) -> Result<(), Failure> {
        let path = self.stream.join(FileNumber::END_MARK.name());
        let write = || {
            // Remove the checkpoint. With it, the stream would not report the loss until its first
            // use.
            remove_file(&self.stream.join(CHECKPOINT))?;
            let mut options = OpenOptions::new();
            options.write(true).create(true).truncate(false).mode(0o600);
            let file = options.open(&path)?;
            file.write_all_at(&self.end_mark, 0)?;
            file.sync_all()?;
            File::open(&self.stream)?.sync_all()
        };
        write().map_err(|error| (path, error))
    }
}

impl Replay {
    /// Whether a power cut may have lost the last messages of the stream in this directory.
    pub(crate) fn has_unflushed_end(&self, stream: &Path) -> bool {
        self.losses
            .iter()
            .any(|it| it.stream == stream && !it.is_damage)
    }

    pub(super) fn find_losses(&mut self, store: &StoreDirectory) -> Result<(), Failure> {
        if self.wal.damage.is_empty() && self.wal.suspect.is_empty() {
            return Ok(());
        }
        let listed = store.list().map_err(|error| (self.store.clone(), error))?;
        for mut found in listed.streams {
            let number = found.directory.number;
            let path = store.of(&found.directory);
            let is_damaged = self.wal.damage.iter().any(|it| it.may_cut(number));
            let is_suspect =
                self.wal.suspect.contains(&number) && !self.wal.members.contains_key(&number);
            if !is_damaged && !is_suspect {
                continue;
            }
            self.lengthen(store, &path, &mut found.files);
            let mark = fs::read(path.join(FileNumber::END_MARK.name())).unwrap_or_default();
            if store.is_internal(&found.directory) || ends_at_mark(&mark, &found.files) {
                continue;
            }
            let opened = self.open_read_only(store, &path, &found)?;
            // Only a stream that assigns its own sequences needs the mark. A replica refetches its
            // messages from its group, and a mirror from the stream that it copies.
            let gives_sequences = Applied::among(&opened.states).is_none()
                && Entry::read(&opened.states).is_some_and(|it| it.config.mirror.is_none());
            let end_mark = opened
                .log
                .end_mark_beyond(DEFERRED_MESSAGES_MAX, is_damaged);
            if let Some(end_mark) = end_mark.filter(|_| gives_sequences) {
                let name = &found.directory.stream;
                let account = &found.directory.account;
                let next = opened.log.next_sequence();
                let report = format!(
                    "stream {name:?} of account {account:?} may have lost messages from {next} on \
                     with the write-ahead log. Its next sequence is {}",
                    next + DEFERRED_MESSAGES_MAX
                );
                self.loss_reports.extend(is_damaged.then_some(report));
                self.losses.push(Loss {
                    stream: path,
                    is_damage: is_damaged,
                    end_mark,
                });
            }
        }
        Ok(())
    }

    /// Opens a log as it will be after the replay, without modifying its files.
    fn open_read_only(
        &self,
        store: &StoreDirectory,
        stream: &Path,
        found: &Found,
    ) -> Result<Box<Opened>, Failure> {
        let directory = Arc::new(found.directory.clone());
        let mut opening = Opening::new(directory, found.files.clone(), 1, 0);
        loop {
            let mut orders = Vec::new();
            opening.take_orders(&mut orders);
            for order in orders {
                let path = stream.join(order.file.name());
                let result = match order.work {
                    Work::Read { offset, bytes } => {
                        let file = self.open(store, &path);
                        file.and_then(|file| file.read(offset, bytes))
                    }
                    Work::List => Ok(FileNumber::listing(&found.files)),
                    _ => Ok(Bytes::new()),
                };
                opening.completed(order.ticket, Ok(result.map_err(|error| (path, error))?));
                progress::advance();
            }
            match opening.step() {
                Step::More | Step::Waiting => {}
                Step::Done(opened) => return Ok(opened),
                Step::Failed(_) => {
                    return Err((stream.to_owned(), io::Error::other("it cannot be opened")));
                }
            }
        }
    }
}
