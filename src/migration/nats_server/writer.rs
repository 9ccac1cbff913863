//! Writes one stream in nats-server's format: its configuration, uncompressed blocks of live
//! messages, its consumers and its sources. nats-server rebuilds the index itself.
//!
//! If a key is configured, the files are encrypted. nats-server would also encrypt plaintext files
//! when it starts, but that would reset the stream's creation time.

use crate::nats_server::sealing::{Owner, Seed};
use crate::nats_server::sources;
use crate::{Failure, Writer, failure, random};
use std::fs::File;
use std::io::Write;
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use trunkline_configuration::config::StoreKeys;
use trunkline_disk::offline::staging::create_directories;
use trunkline_jetstream::backup::nats_files::{Checksum, block, meta, progress};
use trunkline_jetstream::portable::PortableStream;
use trunkline_log::{NewMessage, Sequence, Storage};

/// Target block size. nats-server loads a block in full, and closes its own blocks at 2 to 8 MiB.
const BLOCK_BYTES: u64 = 2 << 20;

/// Maximum sequence span of a block. nats-server keeps an entry for every sequence in that span.
const BLOCK_SEQUENCES: u64 = 1 << 18;

#[derive(Debug)]
pub(crate) struct NatsWriter<'a> {
    keys: &'a StoreKeys,
    account: &'a str,
    name: String,
    path: PathBuf,
    /// The open block, which is not written yet.
    block: Vec<u8>,
    number: u32,
    checksum: Checksum,
    first_in_block: Sequence,
    last: Sequence,
}

impl<'a> NatsWriter<'a> {
    pub(crate) fn new(
        root: &Path,
        account: &'a str,
        name: &str,
        keys: &'a StoreKeys,
    ) -> Result<NatsWriter<'a>, Failure> {
        let path = inside(&inside(root, account)?.join("streams"), name)?;
        if path.exists() {
            return Err("the store has two directories for it".to_owned().into());
        }
        create(&path.join("msgs"))?;
        create(&path.join("obs"))?;
        Ok(NatsWriter {
            keys,
            account,
            name: name.to_owned(),
            path,
            block: Vec::new(),
            number: 1,
            checksum: block::checksum(name, 1),
            first_in_block: 0,
            last: 0,
        })
    }

    /// Starts a new block if the open one cannot hold a record with this sequence and length.
    fn make_room(&mut self, sequence: Sequence, bytes: u64) -> Result<(), Failure> {
        let is_full = self.block.len() as u64 + bytes > BLOCK_BYTES;
        if is_full || sequence - self.first_in_block >= BLOCK_SEQUENCES {
            self.close_block()?;
        }
        if self.block.is_empty() {
            self.first_in_block = sequence;
        }
        self.last = sequence;
        Ok(())
    }

    fn close_block(&mut self) -> Result<(), Failure> {
        if self.block.is_empty() {
            return Ok(());
        }
        let path = self.path.join(format!("msgs/{}.blk", self.number));
        let owner = Owner::Block(&self.name, self.number);
        if let Some(seed) = self.create_seed(&path.with_extension("key"), owner)? {
            seed.apply_to_block(&mut self.block);
        }
        write(&path, &self.block)?;
        self.block.clear();
        self.number += 1;
        self.checksum = block::checksum(&self.name, self.number);
        Ok(())
    }

    /// Creates a seed (a random encryption key) and writes it to the key file at `path`. Returns
    /// `None` if no key is configured.
    fn create_seed(&self, path: &Path, owner: Owner<'_>) -> Result<Option<Seed>, Failure> {
        let created = Seed::create(self.keys, self.account, owner, (random()?, random()?));
        let written = created.map(|(seed, file)| write(path, &file).map(|()| seed));
        written.transpose()
    }

    /// Writes `meta.key`, `meta.inf` and `meta.sum`. `name` keys the checksum.
    fn write_meta(
        &self,
        directory: &Path,
        (owner, name): (Owner<'_>, &str),
        plain: Vec<u8>,
    ) -> Result<Option<Seed>, Failure> {
        let seed = self.create_seed(&directory.join("meta.key"), owner)?;
        let file = sealed(seed.as_ref(), plain)?;
        write(&directory.join("meta.inf"), &file)?;
        write(
            &directory.join("meta.sum"),
            meta::sum(name, &file).as_bytes(),
        )?;
        Ok(seed)
    }
}

impl Writer for NatsWriter<'_> {
    fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), Failure> {
        self.make_room(sequence, Storage::File.message_bytes(message))?;
        let written = block::write_message(&mut self.block, &self.checksum, sequence, message);
        written.map_err(|why| format!("message {sequence}: {why}").into())
    }

    fn finish(&mut self, stream: &PortableStream) -> Result<PathBuf, Failure> {
        // The last message was deleted. An erased record preserves the stream's last sequence.
        if stream.last > self.last {
            self.make_room(stream.last, 0)?;
            let last = stream.last;
            let time = stream.last_time;
            block::write_gone(&mut self.block, &self.checksum, last, time).map_err(String::from)?;
        }
        self.close_block()?;
        let own = (Owner::Stream(&self.name), &*self.name);
        self.write_meta(&self.path, own, meta::write_stream(stream))?;
        for (name, consumer) in &stream.consumers {
            let directory = inside(&self.path.join("obs"), name)?;
            create(&directory)?;
            let sum_name = format!("{}/{name}", self.name);
            let own = (Owner::Consumer(&self.name, name), &*sum_name);
            let seed = self.write_meta(&directory, own, meta::write_consumer(name, consumer))?;
            if let Some(state) = &consumer.progress {
                let plain = progress::write(state, consumer.config.max_deliver);
                write(&directory.join("o.dat"), &sealed(seed.as_ref(), plain)?)?;
            }
        }
        if !stream.sources.0.is_empty() {
            let file = sources::write(&stream.sources, stream.last);
            write(&self.path.join("sources.db"), &file)?;
        }
        Ok(self.path.clone())
    }
}

/// Joins `name` to `directory`. nats-server does not escape names, so unsafe ones are rejected.
fn inside(directory: &Path, name: &str) -> Result<PathBuf, String> {
    if ["", ".", ".."].contains(&name) || name.contains(['/', '\0']) {
        Err(format!(
            "nats-server cannot have a directory named {name:?}"
        ))
    } else {
        Ok(directory.join(name))
    }
}

fn sealed(seed: Option<&Seed>, plain: Vec<u8>) -> Result<Vec<u8>, Failure> {
    Ok(match seed {
        Some(seed) => seed.seal(&plain, &random()?),
        None => plain,
    })
}

fn create(path: &Path) -> Result<(), Failure> {
    create_directories(path).map_err(|error| Failure::Target(failure(path)(error)))
}

fn write(path: &Path, bytes: &[u8]) -> Result<(), Failure> {
    let mut options = File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let written = file.and_then(|mut file| file.write_all(bytes));
    written.map_err(|error| Failure::Target(failure(path)(error)))
}
