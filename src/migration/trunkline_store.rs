//! A Trunkline store as the source or target of a conversion. Streams are opened as in `store
//! check`, so reading modifies nothing.

use super::{CopyError, Findings, MessageVisitor, Reader, StreamEntry, Writer, path_error, random};
use std::path::{Path, PathBuf};
use trunkline_disk::directory::{StoreDirectory, find_files};
use trunkline_disk::offline::check::{CheckResult, LogFiles, check_log};
use trunkline_disk::offline::copying::{list_all_or_fail, read_messages};
use trunkline_disk::offline::writer::StreamWriter;
use trunkline_disk::replay::Replay;
use trunkline_jetstream::portable::PortableStream;
use trunkline_jetstream::stream::{read_portable, save_portable};
use trunkline_log::{Log, NewMessage, Sequence, StreamDirectory};
use trunkline_os::clock::unix_seconds;

#[derive(Debug)]
pub(super) struct TrunklineStore {
    directory: StoreDirectory,
    replay: Box<Replay>,
}

#[derive(Debug)]
pub(super) struct TrunklineReader<'a> {
    files: LogFiles<'a>,
    log: Log,
    stream: PortableStream,
}

impl TrunklineStore {
    pub(super) fn new(directory: StoreDirectory) -> Result<TrunklineStore, String> {
        if directory.is_replicated() {
            return Err(format!(
                "{} belongs to a server of a cluster: run `trunkline store detach` first",
                directory.path().display()
            ));
        }
        let replay = Box::new(Replay::read(&directory)?);
        Ok(TrunklineStore { directory, replay })
    }

    pub(super) fn root(&self) -> &Path {
        self.directory.path()
    }

    /// Lists the streams, and the paths that are not streams.
    pub(super) fn list(&self) -> Result<(Vec<StreamEntry>, Vec<PathBuf>), String> {
        let listed = list_all_or_fail(&self.directory)?;
        let entries = listed.streams.into_iter().map(|found| StreamEntry {
            path: self.directory.stream_path(&found.directory),
            account: found.directory.account,
            name: found.directory.stream,
            origins: Vec::new(),
        });
        Ok((entries.collect(), listed.foreign))
    }

    /// Opens and checks a stream's log. Damage is recorded in `findings` as a loss.
    pub(super) fn open<'a>(
        &'a self,
        entry: &'a StreamEntry,
        findings: &mut Findings,
    ) -> Result<Option<TrunklineReader<'a>>, CopyError> {
        let path = &entry.path;
        let replay = &self.replay;
        let owner = self.directory.owner_of(path);
        let directory = owner
            .and_then(|(_, directory)| directory)
            .expect("the stream's path was listed or created by this store");
        let found = find_files(&self.directory, directory, path).map_err(path_error(path))?;
        let files = LogFiles {
            store: &self.directory,
            path,
            replay,
        };

        let CheckResult {
            opened,
            problems: errors,
            lost_tail,
            ..
        } = check_log(found, files);
        let Some(opened) = opened else {
            return Err(errors.join("; ").into());
        };

        let next_after_loss = opened.next_after_lost_tail();
        let log = opened.log;
        for error in replay.problems().chain(&errors).chain(&lost_tail) {
            findings.record_loss(error)?;
        }

        let Some(mut stream) = read_portable(&log, trunkline_disk::SERVICES) else {
            return Ok(None);
        };
        // The end of the log may have been lost. Skip the sequences that clients may already have
        // seen.
        if lost_tail.is_some() {
            stream.last = next_after_loss - 1;
        }
        Ok(Some(TrunklineReader { files, log, stream }))
    }

    pub(super) fn create(
        &self,
        account: &str,
        stream: &PortableStream,
    ) -> Result<StreamWriter<'_>, CopyError> {
        let directory = StreamDirectory {
            account: account.to_owned(),
            stream: stream.config.name.clone(),
            number: u64::from_le_bytes(random()?),
        };
        StreamWriter::new(&self.directory, directory, &stream.config)
    }
}

impl TrunklineReader<'_> {
    pub(super) fn log(&self) -> &Log {
        &self.log
    }

    pub(super) fn read_all(
        &self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        match read_messages(&self.log, self.files, on_message)? {
            // `read_messages` returns the number of messages that it could not read.
            0 => Ok(()),
            missing => findings.record_loss(format_args!("{missing} messages are damaged")),
        }
    }
}

impl Reader for TrunklineReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(
        &mut self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        self.read_all(findings, on_message)
    }
}

impl Writer for StreamWriter<'_> {
    fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), CopyError> {
        self.append(sequence, message)
    }

    fn finish(&mut self, stream: &PortableStream) -> Result<PathBuf, CopyError> {
        self.finish_with(|log| save_portable(stream, log, unix_seconds().unsigned_abs()))
    }
}
