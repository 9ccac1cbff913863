//! Reads one nats-server stream from `ACCOUNT/streams/STREAM`. Determines the live messages as
//! nats-server does: from the index if it is current, and otherwise by scanning the blocks.
//!
//! Invariant: an I/O error is always fatal. Only corrupt bytes or a missing file count as damage,
//! which the operator may accept.

use crate::nats_server::sealing::{Owner, Seed};
use crate::nats_server::sources;
use crate::nats_server::survey::Survey;
use crate::{EachMessage, Entry, Failure, Findings, Reader, failure};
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
    files: Files<'a>,
    seed: Option<Seed>,
    stream: PortableStream,
    /// The sequence of the last message emitted.
    passed: Sequence,
    /// From this sequence on, message headers update the positions of sources.
    sources_from: Sequence,
}

#[derive(Debug)]
struct Files<'a> {
    entry: &'a Entry,
    keys: &'a StoreKeys,
    /// The directory that holds the blocks.
    messages: PathBuf,
    blocks: BTreeSet<u32>,
}

/// A file's contents, or a description of its damage. Functions nest this in an outer `Result`,
/// whose error is fatal.
type Intact<T> = Result<T, String>;

/// Lists the streams of the store in `root`, and the paths that are not streams.
pub(crate) fn list(root: &Path) -> Result<(Vec<Entry>, Vec<PathBuf>), String> {
    let mut entries = Vec::new();
    let mut others = Vec::new();
    for (account, path) in names_in(root)? {
        if account == "lost+found" {
            continue;
        }
        let is_account = |name| path.join(name).try_exists().map_err(failure(&path));
        // `_js_` holds the Raft logs of a cluster.
        if path.is_file() || !(is_account("streams")? || is_account("_js_")?) {
            others.push(path);
            continue;
        }
        for (name, path) in names_in(&path.join("streams"))? {
            let account = account.clone();
            if path.is_file() {
                others.push(path);
            } else if !name.starts_with('.') {
                // A leading dot marks a deleted stream.
                entries.push(Entry {
                    account,
                    name,
                    path,
                    origins: Vec::new(),
                });
            }
        }
    }
    Ok((entries, others))
}

impl<'a> NatsReader<'a> {
    /// Reads the stream's configuration and its consumers. `None` if the directory has no stream.
    pub(crate) fn open(
        entry: &'a Entry,
        keys: &'a StoreKeys,
        findings: &mut Findings,
    ) -> Result<Option<NatsReader<'a>>, Failure> {
        let files = Files::find(entry, keys)?;
        let name = &entry.name;
        if files.blocks.is_empty() && !entry.path.join("meta.inf").exists() {
            findings.notes.push("it has no files".to_owned());
            return Ok(None);
        }
        let (plain, seed) = files.read_meta(&entry.path, Owner::Stream(name), name)??;
        let mut stream = meta::read_stream(name, &plain, &mut findings.notes)?;

        // `obs` has one directory per consumer.
        for (name, path) in names_in(&entry.path.join("obs"))? {
            if path.is_file() || names_in(&path)?.is_empty() {
                continue;
            }
            let read = files.read_consumer(&name, &path, &stream);
            match read.map_err(|why| format!("consumer {name:?}: {why}"))? {
                Ok(consumer) => drop(stream.consumers.insert(name, consumer)),
                Err(why) => findings.lose(format_args!("consumer {name:?}: {why}"))?,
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
            passed: 0,
            sources_from,
        }))
    }

    /// Reads `index.db`. Returns `None` if it is missing or unusable.
    fn read_index(&self, findings: &mut Findings) -> Result<Option<Index>, String> {
        let Some(file) = read_file(&self.files.messages.join("index.db"), STATE_BYTES_MAX)? else {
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
        let Some(highest) = self.files.blocks.last().copied() else {
            return Ok(false);
        };
        let plain = self.files.read_block(highest)?;
        Ok(plain.is_ok_and(|plain| index.is_current(highest, &plain)))
    }

    fn read_by_index(
        &mut self,
        index: &Index,
        findings: &mut Findings,
        each: &mut EachMessage<'_>,
    ) -> Result<(), Failure> {
        let max_age = self.stream.config.max_age.duration().as_secs();
        for (number, indexed) in &index.blocks {
            let ends_at = indexed.last_time / 1_000_000_000 + max_age;
            let is_expired = max_age > 0 && ends_at < unix_seconds().unsigned_abs();
            if is_expired && !self.files.blocks.contains(number) {
                // Expiry removes a block without any write that would make the index stale.
                continue;
            }
            let mut passed = Vec::new();
            let mut why = "it is damaged".to_owned();
            let plain = self.files.read_block(*number)?;
            let plain = plain.map_err(|own| why = own).unwrap_or_default();
            for record in self.files.records(*number, &plain).intact() {
                if let Content::Message(message) = record.content
                    && indexed.is_alive(record.sequence)
                    && self.pass_on(record.sequence, &message, each)?
                {
                    passed.push(record.sequence);
                }
            }
            let missing = indexed.messages.saturating_sub(passed.len() as u64);
            if missing > 0 {
                let which = lacking(indexed, &passed);
                findings.lose(format_args!(
                    "msgs/{number}.blk lacks {missing} of its messages ({which}): {why}"
                ))?;
            }
        }
        self.stream.last = index.last;
        self.stream.last_time = index.last_time;
        Ok(())
    }

    fn read_by_scan(
        &mut self,
        findings: &mut Findings,
        each: &mut EachMessage<'_>,
    ) -> Result<(), Failure> {
        let blocks = self.files.blocks.clone();
        // Files that this conversion has just written contain only live messages.
        let mut survey = (!findings.are_files_new).then(|| Survey::new(&self.stream.config));
        if let Some(survey) = &mut survey {
            for number in blocks.iter().rev() {
                let plain = self.files.read_block(*number)?.unwrap_or_default();
                survey.add_block(self.files.records(*number, &plain).intact());
            }
        }
        for number in &blocks {
            let plain = match self.files.read_block(*number)? {
                Ok(plain) => plain,
                Err(why) => {
                    findings.lose(format_args!("msgs/{number}.blk cannot be read: {why}"))?;
                    continue;
                }
            };
            let mut records = self.files.records(*number, &plain);
            loop {
                let Some(record) = records.next() else {
                    let Some(bad) = records.skip_damage() else {
                        break;
                    };
                    findings.lose(format_args!(
                        "msgs/{number}.blk has {bad} damaged bytes after message {}",
                        self.stream.last
                    ))?;
                    continue;
                };
                let sequence = record.sequence;
                if sequence >= self.stream.last && record.time > 0 {
                    self.stream.last_time = record.time;
                }
                self.stream.last = self.stream.last.max(sequence);
                let is_alive = survey.as_ref().is_none_or(|own| own.is_alive(sequence));
                match record.content {
                    Content::Message(message) if is_alive => {
                        self.pass_on(sequence, &message, each)?;
                    }
                    Content::Unusable if is_alive => {
                        findings.lose(format_args!("message {sequence} has an invalid subject"))?;
                    }
                    _ => {}
                }
            }
            let bad = records.bytes_left();
            let last = self.stream.last;
            if bad > 0 && blocks.last() == Some(number) && records.is_torn() {
                findings.notes.push(format!(
                    "msgs/{number}.blk ends with {bad} bytes of an incomplete write"
                ));
            } else if bad > 0 {
                findings.lose(format_args!(
                    "msgs/{number}.blk is damaged in its last {bad} bytes, after message {last}"
                ))?;
            }
        }
        Ok(())
    }

    /// Emits a message. Returns `false` if its sequence is out of order, which nats-server also
    /// ignores.
    fn pass_on(
        &mut self,
        sequence: Sequence,
        message: &NewMessage<'_>,
        each: &mut EachMessage<'_>,
    ) -> Result<bool, Failure> {
        if sequence <= self.passed {
            return Ok(false);
        }
        if Storage::File.message_bytes(message) > MESSAGE_BYTES_MAX as u64 {
            return Err(format!("message {sequence} has more than 64 MiB").into());
        }
        self.passed = sequence;
        if sequence >= self.sources_from {
            sources::follow(&mut self.stream.sources, message.headers);
        }
        each(sequence, message).map(|()| true)
    }
}

impl Reader for NatsReader<'_> {
    fn stream(&self) -> &PortableStream {
        &self.stream
    }

    fn read(&mut self, findings: &mut Findings, each: &mut EachMessage<'_>) -> Result<(), Failure> {
        match self.read_index(findings)? {
            Some(index) if self.is_current(&index)? => {
                self.read_by_index(&index, findings, each)?
            }
            index => {
                self.read_by_scan(findings, each)?;
                let found = self.stream.last;
                if let Some(index) = index.filter(|index| index.last > found) {
                    self.stream.last = index.last;
                    self.stream.last_time = index.last_time;
                    let first = found + 1;
                    let last = index.last;
                    if index.blocks.values().any(|block| block.last > found) {
                        findings.lose(format_args!("messages {first} to {last} are missing"))?;
                    }
                }
            }
        }
        let before_first = self.stream.config.first_seq.saturating_sub(1);
        self.stream.last = self.stream.last.max(before_first);
        self.stream.fit_consumers();
        Ok(())
    }
}

impl<'a> Files<'a> {
    fn find(entry: &'a Entry, keys: &'a StoreKeys) -> Result<Files<'a>, String> {
        let numbers = |names: &[(String, PathBuf)], end: &str| -> BTreeSet<u32> {
            let numbers = names.iter().filter_map(|(name, _)| name.strip_suffix(end));
            numbers.filter_map(|number| number.parse().ok()).collect()
        };
        // A purge prepares its new block in `__new_msgs__`. If the purge was interrupted, it still
        // takes effect as long as that block was written.
        let mut messages = entry.path.join("__new_msgs__");
        let of_purge = names_in(&messages)?;
        let mut blocks = numbers(&of_purge, ".blk");
        if blocks.is_empty() {
            messages = entry.path.join("msgs");
            let names = names_in(&messages)?;
            if !numbers(&names, ".idx").is_empty() {
                return Err(
                    "its files are those of nats-server 2.9 or older: start a later \
                            version on them once"
                        .to_owned(),
                );
            }
            blocks = &numbers(&names, ".blk") - &numbers(&of_purge, ".key");
        }
        Ok(Files {
            entry,
            keys,
            messages,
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
    ) -> Result<Intact<Meta>, String> {
        let read = |name| read_file(&directory.join(name), META_BYTES_MAX);
        let Some((file, sum)) = read("meta.inf")?.zip(read("meta.sum")?) else {
            return Ok(Err("its meta.inf or meta.sum is missing".to_owned()));
        };
        if meta::sum(name, &file).as_bytes() != sum {
            return Ok(Err("its meta.inf does not match its meta.sum".to_owned()));
        }
        let Some(key_file) = read("meta.key")? else {
            return Ok(Ok((file, None)));
        };
        if self.keys.key.is_none() {
            return Err(
                "it is encrypted: pass the configuration that has its key with -c".to_owned(),
            );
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
    ) -> Result<Intact<PortableConsumer>, String> {
        let owner = Owner::Consumer(&self.entry.name, name);
        let meta = self.read_meta(directory, owner, &format!("{}/{name}", self.entry.name))?;
        let file = read_file(&directory.join("o.dat"), STATE_BYTES_MAX)?;
        Ok(meta.and_then(|(plain, seed)| {
            let mut consumer = meta::read_consumer(name, &plain, &stream.config)?;
            if let Some(file) = file {
                let plain = match seed.filter(|_| !file.is_empty()) {
                    Some(seed) => seed.open(&file),
                    None => Some(file),
                };
                let state = plain.and_then(|plain| progress::read(&plain));
                consumer.progress = Some(state.ok_or("its o.dat is damaged")?);
            }
            Ok(consumer)
        }))
    }

    /// Reads, decrypts and decompresses a block.
    fn read_block(&self, number: u32) -> Result<Intact<Vec<u8>>, String> {
        let path = self.messages.join(format!("{number}.blk"));
        let Some(mut bytes) = read_file(&path, block::BYTES_MAX)? else {
            return Ok(Err("it is missing".to_owned()));
        };
        let key_file = read_file(&path.with_extension("key"), META_BYTES_MAX)?;
        if let Some(key_file) = key_file.filter(|_| !bytes.is_empty()) {
            let owner = Owner::Block(&self.entry.name, number);
            match Seed::read(&key_file, self.keys, &self.entry.account, owner) {
                Some(seed) => seed.apply_to_block(&mut bytes),
                None => return Ok(Err(format!("no key decrypts msgs/{number}.key"))),
            }
        }
        Ok(block::unpack(bytes).map_err(|why| format!("it cannot be unpacked: {why}")))
    }

    fn records<'b>(&self, number: u32, plain: &'b [u8]) -> Records<'b> {
        Records::new(plain, block::checksum(&self.entry.name, number))
    }
}

/// Formats the live sequences of `block` that are missing from the sorted list `found`.
fn lacking(block: &IndexedBlock, found: &[Sequence]) -> String {
    const RANGES_MAX: usize = 20;
    let starts = std::iter::once(block.first).chain(found.iter().map(|it| it + 1));
    let ends = found.iter().copied().chain([block.last + 1]);
    let mut ranges = starts.zip(ends).filter_map(|(start, end)| {
        let mut alive = (start..end).filter(|it| block.is_alive(*it));
        Some(match (alive.next()?, alive.next_back()) {
            (first, Some(last)) => format!("{first} to {last}"),
            (only, None) => only.to_string(),
        })
    });
    let mut shown: Vec<String> = ranges.by_ref().take(RANGES_MAX).collect();
    shown.extend(ranges.next().map(|_| "and more".to_owned()));
    shown.join(", ")
}

/// Lists a directory in sorted order. A missing directory is treated as empty.
pub(crate) fn names_in(directory: &Path) -> Result<Vec<(String, PathBuf)>, String> {
    let listed = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(Vec::new()),
        listed => listed.map_err(failure(directory))?,
    };
    let mut names = Vec::new();
    for entry in listed {
        let entry = entry.map_err(failure(directory))?;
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
        file => file.map(Some).map_err(failure(path)),
    }
}

/// Reads a file of at most `bytes_max` bytes. Returns `None` if it does not exist.
fn read_file(path: &Path, bytes_max: usize) -> Result<Option<Vec<u8>>, String> {
    let Some(file) = open_file(path)? else {
        return Ok(None);
    };
    let length = file.metadata().map_err(failure(path))?.len();
    let fitting = usize::try_from(length).ok().filter(|own| *own <= bytes_max);
    let fitting = fitting.ok_or_else(|| format!("{} is too long", path.display()))?;
    let mut bytes = Vec::with_capacity(fitting);
    let read = file.take(length).read_to_end(&mut bytes);
    read.map_err(failure(path))?;
    Ok(Some(bytes))
}
