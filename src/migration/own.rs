//! Our store as the source or the target of a transfer. A stream is opened as by `store check`, so
//! reading changes nothing. It is written by its log, as by a server, but without flushes.

use trunkline_disk::offline::check::{Checked, Files, check_log};
use trunkline_disk::directory::{StoreDirectory, find_files};
use trunkline_disk::journal::Replay;
use trunkline_disk::work::{self, Syncs};
use super::{EachMessage, Entry, Failure, Findings, Reader, Writer, failure, random};
use trunkline_os::clock::unix_seconds;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use trunkline_jetstream::config::{Compression, StreamConfig};
use trunkline_jetstream::stream::PortableStream;
use trunkline_log::{Change, Log, NewMessage, Pinned, Sequence, StreamDirectory};

/// A segment can end only between waves.
const WAVE_BYTES: u64 = 512 << 10;

#[derive(Debug)]
pub(super) struct OwnStore {
    directory: StoreDirectory,
    replay: Replay,
}

#[derive(Debug)]
pub(super) struct OwnReader<'a> {
    files: Files<'a>,
    log: Log,
    stream: PortableStream,
}

#[derive(Debug)]
pub(super) struct OwnWriter<'a> {
    store: &'a StoreDirectory,
    path: PathBuf,
    log: Log,
    bytes_max: u64,
}

impl OwnStore {
    pub(super) fn new(directory: StoreDirectory) -> Result<OwnStore, String> {
        if directory.is_replicated() {
            return Err(format!(
                "{} belongs to a server of a cluster: run `trunkline store detach` first",
                directory.path().display()
            ));
        }
        let replay = Replay::read(directory.path())?;
        Ok(OwnStore { directory, replay })
    }

    pub(super) fn root(&self) -> &Path {
        self.directory.path()
    }

    /// The streams, and what else is there.
    pub(super) fn list(&self) -> Result<(Vec<Entry>, Vec<PathBuf>), String> {
        let listed = self.directory.list().map_err(failure(self.root()))?;
        if let Some((path, error)) = listed.unreadable.into_iter().next() {
            return Err(failure(&path)(error));
        }
        let entries = listed.streams.into_iter().map(|found| Entry {
            path: self.directory.of(&found.directory),
            account: found.directory.account,
            name: found.directory.stream,
            origins: Vec::new(),
        });
        Ok((entries.collect(), listed.foreign))
    }

    pub(super) fn open<'a>(
        &'a self,
        entry: &'a Entry,
        findings: &mut Findings,
    ) -> Result<Option<OwnReader<'a>>, Failure> {
        let (path, replay) = (&entry.path, &self.replay);
        let directory = self.directory.owner_of(path).and_then(|(_, own)| own);
        let directory = directory.expect("the store has listed or created it");
        let found = find_files(&self.directory, directory, path).map_err(failure(path))?;
        let files = Files {
            store: &self.directory,
            path,
            replay,
        };
        let Checked { opened, faults, .. } = check_log(found, files);
        let Some(log) = opened.map(|opened| opened.log) else {
            return Err(faults.join("; ").into());
        };
        for fault in replay.faults.iter().chain(&faults) {
            findings.lose(fault)?;
        }
        Ok(PortableStream::of(&log).map(|stream| OwnReader { files, log, stream }))
    }

    pub(super) fn create(
        &self,
        account: &str,
        stream: &PortableStream,
    ) -> Result<OwnWriter<'_>, Failure> {
        let directory = StreamDirectory {
            account: account.to_owned(),
            stream: stream.config.name.clone(),
            number: u64::from_le_bytes(random()?),
        };
        OwnWriter::new(&self.directory, directory, &stream.config)
    }
}

impl<'a> OwnWriter<'a> {
    pub(super) fn new(
        store: &'a StoreDirectory,
        directory: StreamDirectory,
        config: &StreamConfig,
    ) -> Result<OwnWriter<'a>, Failure> {
        let path = store.of(&directory);
        let mut log = Log::in_files(Arc::new(directory), 1, u64::from_le_bytes(random()?));
        log.pin_index(Pinned::Nothing);
        log.set_packing(config.compression == Compression::S2);
        Ok(OwnWriter {
            store,
            path,
            log,
            bytes_max: StreamConfig::limit(config.max_bytes).unwrap_or(u64::MAX),
        })
    }
}

impl OwnReader<'_> {
    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    pub(super) fn read_all(
        &self,
        findings: &mut Findings,
        each: &mut EachMessage<'_>,
    ) -> Result<(), Failure> {
        match read_messages(&self.log, self.files, each)? {
            0 => Ok(()),
            missing => findings.lose(format_args!("{missing} messages are damaged")),
        }
    }
}

impl Reader for OwnReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        self.read_all(findings, each)
    }
}

impl OwnWriter<'_> {
    /// Writes what `save` adds to the log, and ends it. Returns its directory.
    pub(super) fn finish_with(&mut self, save: impl FnOnce(&mut Log)) -> Result<PathBuf, Failure> {
        save(&mut self.log);
        self.work(false)?;
        self.log.mark_end();
        self.work(true)?;
        Ok(self.path.clone())
    }

    /// Writes all changes, and does what else the log orders. `is_end`: with a checkpoint.
    fn work(&mut self, is_end: bool) -> Result<(), Failure> {
        self.log.fit_segments(self.bytes_max, false);
        self.log.flush();
        loop {
            let (mut orders, mut linked, mut failed) = (Vec::new(), Vec::new(), None);
            self.log.take_orders(&mut orders);
            if is_end && self.log.wants_checkpoint() {
                // Without a memo, the server finds ids, lifetimes and schedules in the messages.
                self.log.write_checkpoint(&mut |_, _| {});
                self.log.take_orders(&mut orders);
            }
            if orders.is_empty() {
                return Ok(());
            }
            for order in orders {
                let is_last = !order.is_linked;
                linked.push(order);
                if is_last {
                    let report = |path: &Path, error| failed = Some(failure(path)(error));
                    let chain = std::mem::take(&mut linked);
                    let results = work::perform(self.store, Syncs::ByCaller, chain, report);
                    if let Some(why) = failed.take() {
                        return Err(Failure::Target(why));
                    }
                    for (ticket, result) in results {
                        self.log.completed(ticket, result);
                    }
                }
            }
        }
    }
}

impl Writer for OwnWriter<'_> {
    fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), Failure> {
        self.log.apply(&Change::Append(sequence, *message));
        match self.log.waiting_bytes() < WAVE_BYTES {
            true => Ok(()),
            false => self.work(false),
        }
    }

    fn finish(&mut self, stream: &PortableStream) -> Result<PathBuf, Failure> {
        self.finish_with(|log| stream.save(log, unix_seconds().unsigned_abs()))
    }
}

/// Passes on the messages of a log in order. Returns how many are damaged.
pub(super) fn read_messages(
    log: &Log,
    files: Files<'_>,
    each: &mut EachMessage<'_>,
) -> Result<u64, Failure> {
    let (mut missing, mut last) = (log.state().messages, 0);
    for (file, length) in log.files_with_messages() {
        let bytes = files.read(&file.name(), 0, length);
        let bytes = bytes.map_err(failure(&files.path.join(file.name())))?;
        for (sequence, message) in log.messages_in_file(file, &bytes) {
            if sequence > last {
                each(sequence, &message)?;
                (missing, last) = (missing - 1, sequence);
            }
        }
    }
    Ok(missing)
}
