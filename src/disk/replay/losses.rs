//! Handles streams whose last messages may have been lost with a damaged or missing WAL, or in a
//! power cut before their fsync. *At startup, and in the store commands.*
//!
//! The number of acknowledged messages that such a stream has lost is unknown, but at most
//! `DEFERRED_MESSAGES_MAX`. The stream therefore gets an end mark (a file that records where its
//! log ends) that many sequences beyond its last message. Its log then reports the sequences in
//! between as lost, and never reuses them. After a power cut, the stream reports and skips those
//! sequences itself.
//!
//! Mirrors are exempt, and so are streams that have not been written to since a clean shutdown.

use super::{PathError, Replay};
use crate::directory::{CHECKPOINT, StoreDirectory, StreamListing};
use crate::removal::remove_file;
use bytes::Bytes;
use std::fs::{self, File, OpenOptions};
use std::io;
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trunkline_jetstream::catalog::Entry;
use trunkline_log::{
    Applied, FileNumber, FileOpKind, LogOpener, LossCause, OpenStep, OpenedLog, ends_at_mark,
};
use trunkline_os::progress;
use trunkline_wal::DEFERRED_MESSAGES_MAX;

const _: () = assert!(DEFERRED_MESSAGES_MAX <= trunkline_log::RELEASED_SEQUENCES_MAX);

/// The directory of an affected stream, and its new end mark.
#[derive(Debug)]
pub(super) struct LostTail {
    stream: PathBuf,
    end_mark: Vec<u8>,
    /// `true` if a damaged WAL caused the loss, and `false` if a power cut did.
    is_wal_damaged: bool,
}

impl LostTail {
    pub(super) fn make_durable(&self) -> Result<(), PathError> {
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
            .any(|loss| loss.stream == stream && !loss.is_wal_damaged)
    }

    pub(super) fn find_losses(&mut self, store: &StoreDirectory) -> Result<(), PathError> {
        if self.wal.damage.is_empty() && self.wal.suspect.is_empty() {
            return Ok(());
        }

        let listing = store.list().map_err(|error| (self.store.clone(), error))?;
        for mut stream_listing in listing.streams {
            let number = stream_listing.directory.number;
            let path = store.stream_path(&stream_listing.directory);
            let damage = &self.wal.damage;
            let is_damaged = damage.iter().any(|gap| gap.may_have_truncated(number));
            let is_suspect =
                self.wal.suspect.contains(&number) && !self.wal.members.contains_key(&number);
            if !is_damaged && !is_suspect {
                continue;
            }

            self.update_lengths(store, &path, &mut stream_listing.files);
            let old_end_mark = fs::read(path.join(FileNumber::END_MARK.name())).unwrap_or_default();
            if store.is_internal(&stream_listing.directory)
                || ends_at_mark(&old_end_mark, &stream_listing.files)
            {
                continue;
            }

            let opened = self.open_read_only(store, &path, &stream_listing)?;
            // The newest segment is damaged too, so its own mark makes the stream skip further.
            if opened.pending_loss() == Some(LossCause::Damage) {
                continue;
            }

            // Only a stream that assigns its own sequences needs the mark. A replica refetches its
            // messages from its group, and a mirror from the stream that it copies.
            let assigns_sequences = Applied::from_states(&opened.states).is_none()
                && Entry::read(&opened.states).is_some_and(|entry| entry.config.mirror.is_none());
            let log = &opened.log;
            if assigns_sequences
                && let Some(end_mark) = log.end_mark_beyond(DEFERRED_MESSAGES_MAX, is_damaged)
            {
                let name = &stream_listing.directory.stream;
                let account = &stream_listing.directory.account;
                let next = log.next_sequence();
                let report = format!(
                    "stream {name:?} of account {account:?} may have lost messages from sequence \
                     {next} on with the write-ahead log. Its next sequence is {}",
                    next + DEFERRED_MESSAGES_MAX
                );
                if is_damaged {
                    self.loss_reports.push(report);
                }
                self.losses.push(LostTail {
                    stream: path,
                    is_wal_damaged: is_damaged,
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
        stream_listing: &StreamListing,
    ) -> Result<Box<OpenedLog>, PathError> {
        let directory = Arc::new(stream_listing.directory.clone());
        let mut opener = LogOpener::new(directory, stream_listing.files.clone(), 1, 0);
        loop {
            let mut requests = Vec::new();
            opener.take_requests(&mut requests);
            for request in requests {
                let path = stream.join(request.file.name());
                let result = match request.kind {
                    FileOpKind::Read { offset, bytes } => {
                        let file = self.open(store, &path);
                        file.and_then(|file| file.read(offset, bytes))
                    }
                    FileOpKind::List => Ok(FileNumber::encode_listing(&stream_listing.files)),
                    _ => Ok(Bytes::new()),
                };
                let bytes = result.map_err(|error| (path, error))?;
                opener.handle_completion(request.ticket, Ok(bytes));
                progress::advance();
            }

            match opener.step() {
                OpenStep::More | OpenStep::Waiting => {}
                OpenStep::Done(opened) => return Ok(opened),
                OpenStep::Failed(_) => {
                    return Err((stream.to_owned(), io::Error::other("it cannot be opened")));
                }
            }
        }
    }
}
