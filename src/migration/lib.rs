//! Converts a nats-server store to a Trunkline store, or back: `trunkline store import`, `store
//! export` and `trunkline migrate`. An import also accepts the files of nats-streaming-server. *In
//! a process of its own.*
//!
//! | file | what it does |
//! |---|---|
//! | [`nats_server`] | nats-server's store format |
//! | [`nats_mqtt`] | its MQTT streams, which the two servers organize differently |
//! | [`streaming_server`] | nats-streaming-server's store format |
//! | `trunkline_store` | reads and writes Trunkline's logs |
//! | `report` | output for the operator |
//!
//! Streams are copied one at a time, and each is verified by reading its new files back. Memory
//! holds one block or segment, plus the state that a server would keep for the stream: its subjects
//! and consumers.
//!
//! Invariants
//! - The source is never modified.
//! - The new store is renamed into place atomically, once all of it is verified and durable.
//!
//! This crate is internal to the Trunkline broker, not a public API: any release may change it.
#![forbid(unsafe_code)]

pub mod nats_mqtt;
pub mod nats_server;
mod report;
pub mod streaming_server;
mod trunkline_store;

use nats_mqtt::{JoinedReader, SplitReader};
use nats_server::reader::NatsReader;
use nats_server::writer::NatsWriter;
use report::{Findings, ProgressReporter, megabytes};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use streaming_server::reader::ChannelReader;
use streaming_server::store::StreamingStore;
use trunkline_base::cold::SortCold;
use trunkline_base::subject::{Subject, has_white_space};
use trunkline_configuration::config::streaming::Streaming;
use trunkline_configuration::config::{Options, StoreKeys};
use trunkline_disk::directory::{self, StoreDirectory};
use trunkline_disk::offline::copying::{
    CopyError, MessageTotals, MessageVisitor, path_error, random,
};
use trunkline_disk::offline::staging::{self, Fingerprint, STORE, Staging};
use trunkline_disk::streaming_files::{self, is_streaming_store};
use trunkline_jetstream::config::extensions::{KEEP_LAST_KEY, is_enabled};
use trunkline_jetstream::config::{CONSISTENT_READS_KEY, consistent_reads};
use trunkline_jetstream::portable::PortableStream;
use trunkline_log::{NewMessage, Sequence};
use trunkline_os::machine::capacity;
use trunkline_store::TrunklineStore;

/// How many times a dry run tries to read a stream that a running server is changing.
const LIVE_READ_ATTEMPTS: usize = 3;

/// The warning that ends the report of every export.
const CLUSTER_WARNING: &str = "WARNING: the new store is for a single nats-server. In a cluster, \
    nats-server DELETES ALL ITS STREAMS as orphans. To get a cluster, start nats-server without \
    `cluster`, run `nats backup account`, and restore that on a cluster with empty stores";

/// The operator's options for a conversion.
#[derive(Debug, Default)]
pub struct Conversion {
    /// Convert from Trunkline's format to nats-server's.
    pub is_export: bool,
    pub is_dry_run: bool,
    pub accepts_loss: bool,
    /// Each is `STREAM` or `ACCOUNT/STREAM`.
    pub skipped: Vec<String>,
    pub keys: StoreKeys,
    /// The JetStream domain of the nats-server that will load the MQTT sessions, or empty.
    pub domain: String,
    /// The options of the nats-streaming-server whose files are read, if they are known.
    streaming: Option<Arc<Streaming>>,
    /// That server's `file_crc_poly`.
    crc_polynomial: Option<u32>,
    /// Treat all of that server's payloads as unencrypted, even if they look encrypted.
    is_unencrypted: bool,
}

/// The directory of one stream.
#[derive(Clone, Debug)]
struct StreamEntry {
    account: String,
    name: String,
    path: PathBuf,
    /// The source streams from which this one is assembled, if it has no direct counterpart in the
    /// source.
    origins: Vec<StreamEntry>,
}

/// Reads one stream of a store.
trait Reader {
    /// The stream's metadata. Its last sequence and its sources may be unknown until `read` has
    /// run.
    fn stream(&self) -> &PortableStream;
    fn read(
        &mut self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError>;
}

/// Writes one new stream.
trait Writer {
    fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), CopyError>;
    /// Completes the stream, and returns its directory.
    fn finish(&mut self, stream: &PortableStream) -> Result<PathBuf, CopyError>;
}

#[derive(Debug)]
enum Store {
    /// Holds the path of the `jetstream` directory.
    Nats(PathBuf),
    Streaming(StreamingStore),
    Trunkline(TrunklineStore),
}

impl Conversion {
    /// Parses the flags common to all three commands, and also returns the remaining arguments.
    ///
    /// # Errors
    /// If a flag lacks its value.
    pub fn from_args(args: &[String]) -> Result<(Conversion, Vec<String>), String> {
        let mut conversion = Conversion::default();
        let mut rest = Vec::new();
        let mut args = args.iter();
        while let Some(arg) = args.next() {
            match (arg.as_str(), arg.strip_prefix("--skip=")) {
                ("--dry-run", _) => conversion.is_dry_run = true,
                ("--accept-loss", _) => conversion.accepts_loss = true,
                ("--not-encrypted", _) => conversion.is_unencrypted = true,
                ("--crc-poly", _) => {
                    let number = args.next().and_then(|text| match text.strip_prefix("0x") {
                        Some(digits) => u32::from_str_radix(digits, 16).ok(),
                        None => text.parse().ok(),
                    });
                    conversion.crc_polynomial =
                        Some(number.ok_or("flag needs a number: --crc-poly")?);
                }
                ("--skip", _) => {
                    let name = args.next().ok_or("flag needs an argument: --skip")?;
                    conversion.skipped.push(name.clone());
                }
                ("--domain", _) => {
                    let is_name = |name: &&String| {
                        Subject::new(name.as_bytes()).is_some() && !has_white_space(name.as_bytes())
                    };
                    let name = args.next().filter(is_name);
                    conversion.domain = name.ok_or("flag needs a name: --domain")?.clone();
                }
                (_, Some(name)) => conversion.skipped.push(name.to_owned()),
                (_, None) => rest.push(arg.clone()),
            }
        }
        Ok((conversion, rest))
    }

    /// Takes the encryption keys and the NATS Streaming settings from a server's options.
    pub fn apply_options(&mut self, options: &Options) {
        if let Some(jetstream) = &options.jetstream {
            self.keys = jetstream.keys.clone();
        }
        self.streaming.clone_from(&options.streaming);
    }

    /// Copies the streams of the `store_dir` `from` to a new store in `to`. `report` receives the
    /// lines of the report. Returns `false`, and writes nothing, if any stream cannot be converted.
    ///
    /// # Errors
    /// A message for the operator, if the conversion fails.
    pub fn copy(
        &self,
        from: &Path,
        to: &Path,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        if !self.is_export && is_streaming_store(from) {
            return self.import_channels(from, to, report);
        }
        // Both servers log the subdirectory of `store_dir`, so accept that path too.
        let absolute = std::path::absolute(from).map_err(path_error(from))?;
        let is_store_root = absolute.ends_with(STORE) && !from.join(STORE).exists();
        let from = match absolute.parent() {
            Some(parent) if is_store_root => parent,
            _ => from,
        };

        let source = self.open_source(from)?;
        staging::check_target(source.root(), to)?;
        self.convert(&source, to, report, |staging, report| {
            let root = staging.publish()?;
            let target_name = self.target_name();
            report(&format!("{} is now a {target_name} store", root.display()));
            Ok(())
        })
    }

    /// Converts a store in place, within one `store_dir`. The old store is kept beside the new one.
    ///
    /// # Errors
    /// As [`Conversion::copy`].
    pub fn convert_in_place(
        &self,
        directory: &Path,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        let root = directory.join(STORE);
        let target_name = self.target_name();
        let root_display = root.display();
        if !self.is_export && !directory::is_store(&root) && is_streaming_store(directory) {
            return self.convert_channels(directory, directory, report);
        }

        if root.is_dir() && !self.is_dry_run {
            staging::clean_up_leftovers(directory)?;
        }
        // The store is not in the source format, so it may have been converted already.
        if root.is_dir() && directory::is_store(&root) != self.is_export {
            let is_done =
                !self.is_export || directory::is_nats_server_store(&root).unwrap_or(false);
            if is_done {
                report(&format!("{root_display} is already a {target_name} store"));
                if !self.is_export && is_streaming_store(directory) {
                    report(
                        "To convert the files of nats-streaming-server again, move it away first",
                    );
                }
                return Ok(true);
            }
        }

        let source = self.open_source(directory)?;
        staging::check_movable(directory)?;
        self.convert(&source, directory, report, |staging, report| {
            let backup = staging.swap(if self.is_export {
                "trunkline"
            } else {
                "nats-server"
            })?;
            report(&format!(
                "{root_display} is now a {target_name} store. The old store is in {}: remove it \
                 when you no longer need it",
                backup.display()
            ));
            Ok(())
        })
    }

    /// Converts the files of nats-streaming-server for the server whose `store_dir` is `to`.
    ///
    /// # Errors
    /// As [`Conversion::copy`].
    pub fn convert_channels(
        &self,
        from: &Path,
        to: &Path,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        if nats_server::reader::list_dir(&to.join(STORE))?.is_empty() {
            self.import_channels(from, to, report)
        } else {
            Err(streaming_files::rejection_message(from, to))
        }
    }

    /// Converts the files of nats-streaming-server. The new store may be in the same directory.
    fn import_channels(
        &self,
        from: &Path,
        to: &Path,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        if from.canonicalize().ok() == to.canonicalize().ok() {
            staging::check_empty(to)?
        } else {
            staging::check_target(from, to)?
        }
        let source = Store::Streaming(StreamingStore::open(from, self, report)?);
        self.convert(&source, to, report, |staging, report| {
            report(&format!(
                "{} is now a Trunkline store. The old files in {} are unchanged: remove them when \
                 you no longer need them",
                staging.publish()?.display(),
                from.display()
            ));
            Ok(())
        })
    }

    fn target_name(&self) -> &'static str {
        if self.is_export {
            "nats-server"
        } else {
            "Trunkline"
        }
    }

    fn open_source(&self, parent: &Path) -> Result<Store, String> {
        let root = parent.join(STORE);
        if self.is_export {
            let directory = StoreDirectory::open_read_only(parent, &self.keys)?;
            Ok(Store::Trunkline(TrunklineStore::new(directory)?))
        } else if directory::is_store(&root) {
            Err(format!("{} is already a Trunkline store", root.display()))
        } else if root.try_exists().map_err(path_error(&root))? {
            Ok(Store::Nats(root))
        } else {
            Err(format!(
                "{} has no store of nats-server or nats-streaming-server",
                parent.display()
            ))
        }
    }

    /// Runs the conversion in a staging directory. `finish` renames the new store into place. The
    /// conversion fails if the source's fingerprints, which detect modified files, differ
    /// afterwards.
    fn convert(
        &self,
        source: &Store,
        to: &Path,
        report: &mut dyn FnMut(&str),
        finish: impl FnOnce(&Staging, &mut dyn FnMut(&str)) -> Result<(), String>,
    ) -> Result<bool, String> {
        let fingerprints_before = source.fingerprints()?;
        let entries = self.select_streams(source, report)?;
        if self.is_dry_run {
            let can_convert = self.dry_run(source, &entries, to, report)?;
            self.warn_about_clusters(report);
            return Ok(can_convert);
        }

        let paths: BTreeSet<&Path> = entries.iter().flat_map(StreamEntry::paths).collect();
        let fingerprints = paths.into_iter().map(Fingerprint::compute);
        check_space(to, fingerprints.map(|files| files.bytes).sum())?;

        let staging = Staging::create(to)?;
        let is_complete = self.check_configurations(source, &entries, report)
            && self.copy_all(source, &entries, &staging, report)?;
        if source.fingerprints()? != fingerprints_before {
            return Err(format!(
                "{} changed during the conversion: stop its server first. Nothing was written",
                source.root().display()
            ));
        }

        if is_complete {
            finish(&staging, report)?;
            self.warn_about_clusters(report);
        } else {
            report(
                "Nothing was written. --dry-run names all streams that cannot move, and --skip \
                 STREAM leaves one out",
            )
        }
        Ok(is_complete)
    }

    fn warn_about_clusters(&self, report: &mut dyn FnMut(&str)) {
        if self.is_export {
            report(CLUSTER_WARNING);
        }
    }

    /// Lists the streams to convert.
    fn select_streams(
        &self,
        source: &Store,
        report: &mut dyn FnMut(&str),
    ) -> Result<Vec<StreamEntry>, String> {
        let (mut entries, non_streams) = match source {
            Store::Nats(root) => nats_server::reader::list(root)?,
            Store::Streaming(store) => store.list()?,
            Store::Trunkline(store) => store.list()?,
        };

        entries.sort_cold_by(|left, right| {
            (&left.account, &left.name).cmp(&(&right.account, &right.name))
        });
        let is_unknown = |name: &&String| !entries.iter().any(|entry| entry.is_named(name));
        if let Some(name) = self.skipped.iter().find(is_unknown) {
            return Err(format!("--skip: the store has no stream {name:?}"));
        }

        for path in non_streams {
            let path = path.display();
            report(&format!("{path} is not a stream, and is left in place"));
        }
        entries.retain(|entry| {
            let is_skipped = self.is_skipped(entry);
            if is_skipped {
                report(&format!("{entry}: left out"));
            }
            !is_skipped
        });

        Ok(if self.is_export {
            nats_mqtt::split_entries(entries)
        } else {
            nats_mqtt::join_entries(entries)
        })
    }

    fn is_skipped(&self, entry: &StreamEntry) -> bool {
        self.skipped.iter().any(|name| entry.is_named(name))
    }

    /// Finds unsupported configurations before the slow copy starts. Skipped for an export, because
    /// Trunkline's streams are slow to open.
    fn check_configurations(
        &self,
        source: &Store,
        entries: &[StreamEntry],
        report: &mut dyn FnMut(&str),
    ) -> bool {
        if self.is_export {
            return true;
        }

        let mut all_supported = true;
        for entry in entries {
            let opened = self.open(source, entry, &mut Findings::new(self.accepts_loss));
            if let Err(CopyError::Stream(reason) | CopyError::Target(reason)) = opened {
                report(&format!("{entry}: CANNOT MOVE: {reason}"));
                all_supported = false;
            }
        }
        all_supported
    }

    fn copy_all(
        &self,
        source: &Store,
        entries: &[StreamEntry],
        staging: &Staging,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        let target = if self.is_export {
            Store::Nats(staging.create_store()?)
        } else {
            let directory = StoreDirectory::open_for(staging.path(), None, &self.keys)?;
            Store::Trunkline(TrunklineStore::new(directory)?)
        };

        let mut copy = |progress: &ProgressReporter| {
            for entry in entries {
                progress.start_stream(entry);
                match self.copy_stream(source, entry, Some(&target), progress) {
                    Ok((_, lines)) => lines.iter().for_each(|line| report(line)),
                    Err(CopyError::Stream(reason)) => {
                        report(&format!("{entry}: CANNOT MOVE: {reason}"));
                        return Ok(false);
                    }
                    Err(CopyError::Target(reason)) => {
                        return Err(format!("{entry}: {reason}. Nothing was written"));
                    }
                }
            }
            progress.start_flush();
            Ok(true)
        };

        ProgressReporter::show_during(entries.len(), |progress| {
            if !staging.sync_during(|| copy(progress))?? {
                return Ok(false);
            }
            staging.make_durable().map(|()| true)
        })
    }

    /// The dry run: reads all streams and writes nothing.
    fn dry_run(
        &self,
        source: &Store,
        entries: &[StreamEntry],
        to: &Path,
        report: &mut dyn FnMut(&str),
    ) -> Result<bool, String> {
        let mut failed_count = 0;
        let mut bytes = 0;
        ProgressReporter::show_during(entries.len(), |progress| {
            for entry in entries {
                progress.start_stream(entry);
                match self.check_stream(source, entry, progress) {
                    Ok((stream_bytes, lines)) => {
                        bytes += stream_bytes;
                        lines.iter().for_each(|line| report(line));
                    }
                    Err(CopyError::Stream(reason) | CopyError::Target(reason)) => {
                        report(&format!("{entry}: CANNOT MOVE: {reason}"));
                        failed_count += 1;
                    }
                }
            }
        });

        report("Streams and consumers in memory have no files, and do not move");
        report(&format!(
            "Dry run finished. Streams: {}. Streams that cannot move: {failed_count}. The new store \
             takes about {}",
            entries.len(),
            megabytes(bytes)
        ));
        check_space(to, bytes)?;
        Ok(failed_count == 0)
    }

    /// Reads one stream for a dry run, although a running server may be changing its files.
    /// Returns the same as [`Conversion::copy_stream`].
    fn check_stream(
        &self,
        source: &Store,
        entry: &StreamEntry,
        progress: &ProgressReporter,
    ) -> Result<(u64, Vec<String>), CopyError> {
        for _ in 0..LIVE_READ_ATTEMPTS {
            let before = entry.fingerprints();
            let result = self.copy_stream(source, entry, None, progress);
            // Retry only if the read failed while the files were changing.
            if result.is_ok() || entry.fingerprints() == before {
                return result;
            }
        }

        self.open(source, entry, &mut Findings::new(self.accepts_loss))?;
        let bytes = entry.fingerprints().iter().map(|files| files.bytes).sum();
        let line = format!("{entry}: it is being modified, so its messages are not checked");
        Ok((bytes, vec![line]))
    }

    /// Copies one stream. Returns the total size of its messages, and its report lines.
    fn copy_stream(
        &self,
        source: &Store,
        entry: &StreamEntry,
        target: Option<&Store>,
        progress: &ProgressReporter,
    ) -> Result<(u64, Vec<String>), CopyError> {
        let mut findings = Findings::new(self.accepts_loss);
        progress.start_step("reading");
        let Some(mut reader) = self.open(source, entry, &mut findings)? else {
            return Ok((0, findings.into_lines(format!("{entry}: left out"))));
        };

        let account = &entry.account;
        let stream = reader.stream();
        if self.is_export && consistent_reads(&stream.config) == Some(true) {
            findings.notes.push(format!(
                "WARNING: nats-server ignores {CONSISTENT_READS_KEY}. Its replicas and mirrors may \
                 answer direct gets with old values"
            ));
        }
        if self.is_export && is_enabled(&stream.config.metadata, KEEP_LAST_KEY) {
            findings.notes.push(format!(
                "WARNING: nats-server ignores {KEEP_LAST_KEY}, and removes all messages that are \
                 older than max_age"
            ));
        }

        let mut writer: Option<Box<dyn Writer>> = match target {
            Some(Store::Trunkline(store)) => Some(Box::new(store.create(account, stream)?)),
            Some(Store::Nats(root)) => {
                let name = &stream.config.name;
                Some(Box::new(NatsWriter::new(root, account, name, &self.keys)?))
            }
            Some(Store::Streaming(_)) => unreachable!("no store of this kind is written"),
            None => None,
        };

        let mut totals = MessageTotals::default();
        reader.read(&mut findings, &mut |sequence, message| {
            progress.set_message_count(totals.add(sequence, message));
            (writer.as_mut()).map_or(Ok(()), |writer| writer.add(sequence, message))
        })?;
        let mut stream = reader.stream().clone();
        drop(reader);

        if self.is_export {
            for name in stream.consumers_with_key_order() {
                findings.notes.push(format!(
                    "WARNING: consumer {name:?} has trunkline.order_by, which nats-server ignores. \
                     It resumes at its first deferred message, so later ones may be redelivered"
                ));
            }
            stream.strip_keys();
        }

        if let Some((target, mut writer)) = target.zip(writer) {
            let written = StreamEntry {
                account: account.clone(),
                name: stream.config.name.clone(),
                path: writer.finish(&stream)?,
                origins: Vec::new(),
            };
            drop(writer);
            progress.start_step("verifying");
            self.verify(target, &written, &stream, totals, progress)?;
        }

        let line = format!(
            "{entry}: sequences {} to {}, messages: {}, consumers: {}",
            totals.first.unwrap_or(stream.last + 1),
            stream.last,
            totals.messages,
            stream.consumers.len()
        );
        Ok((totals.bytes, findings.into_lines(line)))
    }

    /// Reads a new stream back, and compares it with what was read from the source.
    fn verify(
        &self,
        target: &Store,
        entry: &StreamEntry,
        expected: &PortableStream,
        expected_totals: MessageTotals,
        progress: &ProgressReporter,
    ) -> Result<(), CopyError> {
        let mut findings = Findings::for_new_files();
        let mut totals = MessageTotals::default();
        let Some(mut reader) = self.open(target, entry, &mut findings)? else {
            return Err(CopyError::Target("its new files are empty".to_owned()));
        };
        reader.read(&mut findings, &mut |sequence, message| {
            progress.set_message_count(totals.add(sequence, message));
            Ok(())
        })?;

        let [found, source] = [reader.stream(), expected].map(|stream| {
            let consumers: Vec<_> = stream
                .consumers
                .iter()
                .map(|(name, consumer)| (name, consumer.created, &consumer.progress))
                .collect();
            let states = &stream.service_states;
            (stream.created, stream.last, consumers, states)
        });
        if found != source || totals != expected_totals {
            let text = "its new files do not match what was written";
            return Err(CopyError::Target(text.to_owned()));
        }
        Ok(())
    }

    /// Opens a stream for reading. Returns `None` if the directory holds no stream.
    fn open<'a>(
        &'a self,
        store: &'a Store,
        entry: &'a StreamEntry,
        findings: &mut Findings,
    ) -> Result<Option<Box<dyn Reader + 'a>>, CopyError> {
        fn boxed<'a>(reader: impl Reader + 'a) -> Box<dyn Reader + 'a> {
            Box::new(reader)
        }

        Ok(match store {
            Store::Streaming(store) => {
                Some(boxed(ChannelReader::open(self, store, entry, findings)?))
            }
            Store::Nats(_) if !entry.origins.is_empty() => {
                JoinedReader::open(self, entry, findings)?.map(boxed)
            }
            Store::Trunkline(store) if !entry.origins.is_empty() => {
                SplitReader::open(self, store, entry, findings)?.map(boxed)
            }
            Store::Nats(_) => NatsReader::open(entry, &self.keys, findings)?.map(boxed),
            Store::Trunkline(store) => store.open(entry, findings)?.map(boxed),
        })
    }
}

impl Store {
    fn root(&self) -> &Path {
        match self {
            Store::Nats(root) => root,
            Store::Streaming(store) => &store.root,
            Store::Trunkline(store) => store.root(),
        }
    }

    fn fingerprints(&self) -> Result<Vec<Fingerprint>, String> {
        let Store::Streaming(store) = self else {
            return Ok(vec![Fingerprint::compute(self.root())]);
        };

        // Fingerprint each channel instead of the root, because the new store may be written into
        // the root.
        let (entries, _) = store.list()?;
        Ok(entries.iter().flat_map(StreamEntry::fingerprints).collect())
    }
}

impl StreamEntry {
    /// The directories that the stream is read from.
    fn paths(&self) -> BTreeSet<&Path> {
        let entries = std::iter::once(self).chain(&self.origins);
        entries.map(|entry| entry.path.as_path()).collect()
    }

    fn fingerprints(&self) -> Vec<Fingerprint> {
        self.paths().into_iter().map(Fingerprint::compute).collect()
    }

    fn is_named(&self, name: &str) -> bool {
        // Also accept the directory's name, which for nats-streaming-server is the channel's name.
        name == self.name
            || self.path.file_name() == Some(name.as_ref())
            || name.rsplit_once('/') == Some((&self.account, &self.name))
    }
}

fn check_space(directory: &Path, bytes: u64) -> Result<(), String> {
    match capacity::free_disk_bytes(directory) {
        Some(free) if free < bytes => Err(format!(
            "The new store takes about {}, and the disk of {} has {} free",
            megabytes(bytes),
            directory.display(),
            megabytes(free)
        )),
        _ => Ok(()),
    }
}
