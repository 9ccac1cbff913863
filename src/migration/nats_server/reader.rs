//! Reads one nats-server stream from `ACCOUNT/streams/STREAM`. Determines the live messages as
//! nats-server does: from the index if it is current, and otherwise by scanning the blocks.
//!
//! Invariant: an I/O error is always fatal. Only corrupt bytes or a missing file count as damage,
//! which the operator may accept.

use crate::nats_server::live_scan::LiveScan;
use crate::nats_server::sealing::{Owner, Seed};
use crate::nats_server::sources;
use crate::{CopyError, Findings, MessageVisitor, Reader, StreamEntry, path_error};
use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::{ErrorKind, Read};
use std::path::{Path, PathBuf};
use trunkline_base::cold::SortCold;
use trunkline_configuration::config::StoreKeys;
use trunkline_jetstream::backup::nats_files::block::{self, Content, Records};
use trunkline_jetstream::backup::nats_files::index::{Index, IndexedBlock};
use trunkline_jetstream::backup::nats_files::{meta, progress};
use trunkline_jetstream::portable::{PortableConsumer, PortableStream};
use trunkline_log::{MESSAGE_BYTES_MAX, NewMessage, Sequence, Storage};
use trunkline_os::clock::unix_seconds;
use trunkline_os::regular_file;

/// The plaintext of a `meta.inf`, and the seed (encryption key) of its directory, if that is
/// encrypted.
type Meta = (Vec<u8>, Option<Seed>);

/// Maximum file sizes. A larger file cannot have been written by nats-server. State files get a
/// higher limit, because an index grows with its stream's subjects.
const META_BYTES_MAX: usize = 8 << 20;
const STATE_BYTES_MAX: usize = 1 << 30;

#[derive(Debug)]
pub(crate) struct NatsReader<'a> {
    files: StreamFiles<'a>,
    seed: Option<Seed>,
    stream: PortableStream,
    /// The sequence of the last message emitted.
    last_emitted: Sequence,
    /// From this sequence on, message headers update the positions of sources.
    sources_from: Sequence,
}

#[derive(Debug)]
struct StreamFiles<'a> {
    entry: &'a StreamEntry,
    keys: &'a StoreKeys,
    /// The directory that holds the blocks.
    blocks_dir: PathBuf,
    blocks: BTreeSet<u32>,
}

/// A file's contents, or a description of its damage. Functions nest this in an outer `Result`,
/// whose error is fatal.
type Checked<T> = Result<T, String>;

/// Lists the streams of the store in `root`, and the paths that are not streams.
pub(crate) fn list(root: &Path) -> Result<(Vec<StreamEntry>, Vec<PathBuf>), String> {
    let mut entries = Vec::new();
    let mut non_streams = Vec::new();
    for (account, path) in list_dir(root)? {
        if account == "lost+found" {
            continue;
        }
        let has_entry = |name| path.join(name).try_exists().map_err(path_error(&path));
        // `_js_` holds the Raft logs of a cluster.
        if path.is_file() || !(has_entry("streams")? || has_entry("_js_")?) {
            non_streams.push(path);
            continue;
        }

        for (name, path) in list_dir(&path.join("streams"))? {
            let account = account.clone();
            if path.is_file() {
                non_streams.push(path);
            } else if !name.starts_with('.') {
                // A leading dot marks a deleted stream.
                entries.push(StreamEntry {
                    account,
                    name,
                    path,
                    origins: Vec::new(),
                });
            }
        }
    }
    Ok((entries, non_streams))
}

impl<'a> NatsReader<'a> {
    /// Reads the stream's configuration and its consumers. `None` if the directory has no stream.
    pub(crate) fn open(
        entry: &'a StreamEntry,
        keys: &'a StoreKeys,
        findings: &mut Findings,
    ) -> Result<Option<NatsReader<'a>>, CopyError> {
        let files = StreamFiles::find(entry, keys)?;
        let name = &entry.name;
        if files.blocks.is_empty() && !entry.path.join("meta.inf").exists() {
            findings.notes.push("it has no files".to_owned());
            return Ok(None);
        }
        let (plain, seed) = files.read_meta(&entry.path, Owner::Stream(name), name)??;
        let mut stream = meta::read_stream(name, &plain, &mut findings.notes)?;

        // `obs` has one directory per consumer.
        for (name, path) in list_dir(&entry.path.join("obs"))? {
            if path.is_file() || list_dir(&path)?.is_empty() {
                continue;
            }
            let read = files.read_consumer(&name, &path, &stream);
            match read.map_err(|reason| format!("consumer {name:?}: {reason}"))? {
                Ok(consumer) => drop(stream.consumers.insert(name, consumer)),
                Err(reason) => findings.record_loss(format_args!("consumer {name:?}: {reason}"))?,
            }
        }

        let mut sources_from = Sequence::MAX;
        if !stream.config.sources.is_empty() {
            let file = read_file(&entry.path.join("sources.db"), META_BYTES_MAX)?;
            let saved = file.and_then(|file| sources::read(&file));
            (stream.sources, sources_from) = saved.unwrap_or_default();
        }
        Ok(Some(NatsReader {
            files,
            seed,
            stream,
            last_emitted: 0,
            sources_from,
        }))
    }

    /// Reads `index.db`. Returns `None` if it is missing or unusable.
    fn read_index(&self, findings: &mut Findings) -> Result<Option<Index>, String> {
        let Some(file) = read_file(&self.files.blocks_dir.join("index.db"), STATE_BYTES_MAX)?
        else {
            return Ok(None);
        };
        let name = &self.files.entry.name;
        let index = match &self.seed {
            Some(seed) => Index::read(&file, name, Some(&|sealed| seed.open(sealed))),
            None => Index::read(&file, name, None),
        };
        if index.is_none() {
            let note = "its index.db cannot be used, so its blocks say which messages are alive";
            findings.notes.push(note.to_owned());
        }
        Ok(index)
    }

    /// Whether `index` matches the last block, which means that nothing was written after the
    /// index.
    fn is_current(&self, index: &Index) -> Result<bool, String> {
        let Some(last_block) = self.files.blocks.last().copied() else {
            return Ok(false);
        };
        let block_bytes = self.files.read_block(last_block)?;
        Ok(block_bytes.is_ok_and(|block_bytes| index.is_current(last_block, &block_bytes)))
    }

    fn read_by_index(
        &mut self,
        index: &Index,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        let max_age = self.stream.config.max_age.duration().as_secs();
        for (number, indexed) in &index.blocks {
            let expires_at = indexed.last_time / 1_000_000_000 + max_age;
            let is_expired = max_age > 0 && expires_at < unix_seconds().unsigned_abs();
            if is_expired && !self.files.blocks.contains(number) {
                // Expiry removes a block without any write that would make the index stale.
                continue;
            }

            let (block_bytes, reason) = match self.files.read_block(*number)? {
                Ok(block_bytes) => (block_bytes, "it is damaged".to_owned()),
                Err(reason) => (Vec::new(), reason),
            };
            let mut emitted = Vec::new();
            for record in self.files.records(*number, &block_bytes).intact() {
                if let Content::Message(message) = record.content
                    && indexed.is_live(record.sequence)
                    && self.emit(record.sequence, &message, on_message)?
                {
                    emitted.push(record.sequence);
                }
            }

            let missing = indexed.messages.saturating_sub(emitted.len() as u64);
            if missing > 0 {
                let ranges_text = missing_ranges(indexed, &emitted);
                findings.record_loss(format_args!(
                    "msgs/{number}.blk lacks {missing} of its messages ({ranges_text}): {reason}"
                ))?;
            }
        }

        self.stream.last = index.last_sequence;
        self.stream.last_time = index.last_time;
        Ok(())
    }

    fn read_by_scan(
        &mut self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        let blocks = self.files.blocks.clone();
        // Files that this conversion has just written contain only live messages.
        let mut live_scan = (!findings.are_files_new).then(|| LiveScan::new(&self.stream.config));
        if let Some(live_scan) = &mut live_scan {
            for number in blocks.iter().rev() {
                let block_bytes = self.files.read_block(*number)?.unwrap_or_default();
                live_scan.add_block(self.files.records(*number, &block_bytes).intact());
            }
        }

        for number in &blocks {
            let block_bytes = match self.files.read_block(*number)? {
                Ok(block_bytes) => block_bytes,
                Err(reason) => {
                    findings
                        .record_loss(format_args!("msgs/{number}.blk cannot be read: {reason}"))?;
                    continue;
                }
            };
            let mut records = self.files.records(*number, &block_bytes);
            loop {
                let Some(record) = records.next() else {
                    let Some(damaged_bytes) = records.skip_corruption() else {
                        break;
                    };
                    findings.record_loss(format_args!(
                        "msgs/{number}.blk has {damaged_bytes} damaged bytes after message {}",
                        self.stream.last
                    ))?;
                    continue;
                };

                let sequence = record.sequence;
                if sequence >= self.stream.last && record.time > 0 {
                    self.stream.last_time = record.time;
                }
                self.stream.last = self.stream.last.max(sequence);
                let is_alive = live_scan
                    .as_ref()
                    .is_none_or(|scan| scan.is_alive(sequence));
                match record.content {
                    Content::Message(message) if is_alive => {
                        self.emit(sequence, &message, on_message)?;
                    }
                    Content::InvalidSubject if is_alive => {
                        findings.record_loss(format_args!(
                            "message {sequence} has an invalid subject"
                        ))?;
                    }
                    _ => {}
                }
            }

            let damaged_bytes = records.bytes_left();
            let last = self.stream.last;
            if damaged_bytes > 0 && blocks.last() == Some(number) && records.is_torn() {
                findings.notes.push(format!(
                    "msgs/{number}.blk ends with {damaged_bytes} bytes of an incomplete write"
                ));
            } else if damaged_bytes > 0 {
                findings.record_loss(format_args!(
                    "msgs/{number}.blk is damaged in its last {damaged_bytes} bytes, after message {last}"
                ))?;
            }
        }
        Ok(())
    }

    /// Emits a message. Returns `false` if its sequence is out of order, which nats-server also
    /// ignores.
    fn emit(
        &mut self,
        sequence: Sequence,
        message: &NewMessage<'_>,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<bool, CopyError> {
        if sequence <= self.last_emitted {
            return Ok(false);
        }
        if Storage::File.message_bytes(message) > MESSAGE_BYTES_MAX as u64 {
            return Err(format!("message {sequence} has more than 64 MiB").into());
        }
        self.last_emitted = sequence;
        if sequence >= self.sources_from {
            sources::update_from_headers(&mut self.stream.sources, message.headers);
        }
        on_message(sequence, message).map(|()| true)
    }
}

impl Reader for NatsReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(
        &mut self,
        findings: &mut Findings,
        on_message: &mut MessageVisitor<'_>,
    ) -> Result<(), CopyError> {
        match self.read_index(findings)? {
            Some(index) if self.is_current(&index)? => {
                self.read_by_index(&index, findings, on_message)?
            }
            index => {
                self.read_by_scan(findings, on_message)?;
                let scanned_last = self.stream.last;
                if let Some(index) = index.filter(|index| index.last_sequence > scanned_last) {
                    self.stream.last = index.last_sequence;
                    self.stream.last_time = index.last_time;
                    let first = scanned_last + 1;
                    let last = index.last_sequence;
                    if index.blocks.values().any(|block| block.last > scanned_last) {
                        findings
                            .record_loss(format_args!("messages {first} to {last} are missing"))?;
                    }
                }
            }
        }

        let before_first = self.stream.config.first_seq.saturating_sub(1);
        self.stream.last = self.stream.last.max(before_first);
        self.stream.clamp_consumers();
        Ok(())
    }
}

impl<'a> StreamFiles<'a> {
    fn find(entry: &'a StreamEntry, keys: &'a StoreKeys) -> Result<StreamFiles<'a>, String> {
        let numbers = |names: &[(String, PathBuf)], suffix: &str| -> BTreeSet<u32> {
            let numbers = names
                .iter()
                .filter_map(|(name, _)| name.strip_suffix(suffix));
            numbers.filter_map(|number| number.parse().ok()).collect()
        };

        // A purge prepares its new block in `__new_msgs__`. If the purge was interrupted, it still
        // takes effect as long as that block was written.
        let mut blocks_dir = entry.path.join("__new_msgs__");
        let purge_files = list_dir(&blocks_dir)?;
        let mut blocks = numbers(&purge_files, ".blk");
        if blocks.is_empty() {
            blocks_dir = entry.path.join("msgs");
            let names = list_dir(&blocks_dir)?;
            if !numbers(&names, ".idx").is_empty() {
                let text = "its files are those of nats-server 2.9 or older: start a later \
                            version on them once";
                return Err(text.to_owned());
            }
            blocks = &numbers(&names, ".blk") - &numbers(&purge_files, ".key");
        }
        Ok(StreamFiles {
            entry,
            keys,
            blocks_dir,
            blocks,
        })
    }

    /// Reads and decrypts a directory's `meta.inf`, and returns it with its seed. `name` keys the
    /// checksum.
    fn read_meta(
        &self,
        directory: &Path,
        owner: Owner<'_>,
        name: &str,
    ) -> Result<Checked<Meta>, String> {
        let read = |name| read_file(&directory.join(name), META_BYTES_MAX);
        let Some((file, checksum)) = read("meta.inf")?.zip(read("meta.sum")?) else {
            return Ok(Err("its meta.inf or meta.sum is missing".to_owned()));
        };
        if meta::checksum_hex(name, &file).as_bytes() != checksum {
            return Ok(Err("its meta.inf does not match its meta.sum".to_owned()));
        }

        let Some(key_file) = read("meta.key")? else {
            return Ok(Ok((file, None)));
        };
        if self.keys.key.is_none() {
            let text = "it is encrypted: pass the configuration that has its key with -c";
            return Err(text.to_owned());
        }
        let seed = Seed::read(&key_file, self.keys, &self.entry.account, owner);
        let opened = seed.and_then(|seed| Some((seed.open(&file)?, Some(seed))));
        Ok(opened.ok_or_else(|| "the key is wrong, or its meta.key is damaged".to_owned()))
    }

    fn read_consumer(
        &self,
        name: &str,
        directory: &Path,
        stream: &PortableStream,
    ) -> Result<Checked<PortableConsumer>, String> {
        let owner = Owner::Consumer(&self.entry.name, name);
        let meta = self.read_meta(directory, owner, &format!("{}/{name}", self.entry.name))?;
        let file = read_file(&directory.join("o.dat"), STATE_BYTES_MAX)?;
        Ok(meta.and_then(|(plain, seed)| {
            let mut consumer = meta::read_consumer(name, &plain, &stream.config)?;
            if let Some(file) = file {
                let plain = match seed {
                    Some(seed) if !file.is_empty() => seed.open(&file),
                    _ => Some(file),
                };
                let state = plain.and_then(|plain| progress::read(&plain));
                consumer.progress = Some(state.ok_or("its o.dat is damaged")?);
            }
            Ok(consumer)
        }))
    }

    /// Reads, decrypts and decompresses a block.
    fn read_block(&self, number: u32) -> Result<Checked<Vec<u8>>, String> {
        let path = self.blocks_dir.join(format!("{number}.blk"));
        let Some(mut bytes) = read_file(&path, block::BYTES_MAX)? else {
            return Ok(Err("it is missing".to_owned()));
        };

        let key_file = read_file(&path.with_extension("key"), META_BYTES_MAX)?;
        if !bytes.is_empty()
            && let Some(key_file) = key_file
        {
            let owner = Owner::Block(&self.entry.name, number);
            match Seed::read(&key_file, self.keys, &self.entry.account, owner) {
                Some(seed) => seed.apply_to_block(&mut bytes),
                None => return Ok(Err(format!("no key decrypts msgs/{number}.key"))),
            }
        }
        Ok(block::decompress(bytes).map_err(|reason| format!("it cannot be unpacked: {reason}")))
    }

    fn records<'b>(&self, number: u32, block_bytes: &'b [u8]) -> Records<'b> {
        Records::new(block_bytes, block::checksum(&self.entry.name, number))
    }
}

/// Formats the live sequences of `block` that are missing from the sorted list `found`.
fn missing_ranges(block: &IndexedBlock, found: &[Sequence]) -> String {
    const RANGES_MAX: usize = 20;
    let starts = std::iter::once(block.first).chain(found.iter().map(|sequence| sequence + 1));
    let ends = found.iter().copied().chain([block.last + 1]);
    let mut ranges = starts.zip(ends).filter_map(|(start, end)| {
        let mut alive = (start..end).filter(|sequence| block.is_live(*sequence));
        Some(match (alive.next()?, alive.next_back()) {
            (first, Some(last)) => format!("{first} to {last}"),
            (single, None) => single.to_string(),
        })
    });
    let mut listed: Vec<String> = ranges.by_ref().take(RANGES_MAX).collect();
    listed.extend(ranges.next().map(|_| "and more".to_owned()));
    listed.join(", ")
}

/// Lists a directory in sorted order. A missing directory is treated as empty.
pub(crate) fn list_dir(directory: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let listed = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(path_error(directory))?,
    };
    let mut names = Vec::new();
    for entry in listed {
        let entry = entry.map_err(path_error(directory))?;
        let name = entry.file_name().to_string_lossy().into_owned();
        names.push((name, entry.path()));
    }
    names.sort_cold();
    Ok(names)
}

/// Opens a file. Returns `None` if it does not exist.
pub(crate) fn open_file(path: &Path) -> Result<Option<File>, String> {
    match regular_file::open(path) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        file => file.map(Some).map_err(path_error(path)),
    }
}

/// Reads a file of at most `bytes_max` bytes. Returns `None` if it does not exist.
fn read_file(path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>, String> {
    let Some(file) = open_file(path)? else {
        return Ok(None);
    };
    let length = file.metadata().map_err(path_error(path))?.len();
    let size = usize::try_from(length).ok().filter(|len| *len <= bytes_max);
    let size = size.ok_or_else(|| format!("{} is too long", path.display()))?;
    let mut bytes = Vec::with_capacity(size);
    let read = file.take(length).read_to_end(&mut bytes);
    read.map_err(path_error(path))?;
    Ok(Some(bytes))
}
