//! Writes one stream in nats-server's format: its configuration, uncompressed blocks of live
//! messages, its consumers and its sources. nats-server rebuilds the index itself.
//!
//! If a key is configured, the files are encrypted. nats-server would also encrypt plaintext files
//! when it starts, but that would reset the stream's creation time.

use crate::nats_server::sealing::{Owner, Seed};
use crate::nats_server::sources;
use crate::{CopyError, Writer, path_error, random};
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
const BLOCK_SEQUENCES_MAX: u64 = 1 << 18;

#[derive(Debug)]
pub(crate) struct NatsWriter<'a> {
    keys: &'a StoreKeys,
    account: &'a str,
    name: String,
    path: PathBuf,
    /// The open block, which is not written yet.
    block: Vec<u8>,
    block_number: u32,
    checksum: Checksum,
    first_in_block: Sequence,
    last_sequence: Sequence,
}

impl<'a> NatsWriter<'a> {
    pub(crate) fn new(
        root: &Path,
        account: &'a str,
        name: &str,
        keys: &'a StoreKeys,
    ) -> Result<NatsWriter<'a>, CopyError> {
        let path = safe_join(&safe_join(root, account)?.join("streams"), name)?;
        if path.exists() {
            return Err("the store has two directories for it".to_owned().into());
        }
        create_dir(&path.join("msgs"))?;
        create_dir(&path.join("obs"))?;
        Ok(NatsWriter {
            keys,
            account,
            name: name.to_owned(),
            path,
            block: Vec::new(),
            block_number: 1,
            checksum: block::checksum(name, 1),
            first_in_block: 0,
            last_sequence: 0,
        })
    }

    /// Starts a new block if the open one cannot hold a record with this sequence and length.
    fn ensure_capacity(&mut self, sequence: Sequence, bytes: u64) -> Result<(), CopyError> {
        let is_full = self.block.len() as u64 + bytes > BLOCK_BYTES;
        if is_full || sequence - self.first_in_block >= BLOCK_SEQUENCES_MAX {
            self.close_block()?;
        }
        if self.block.is_empty() {
            self.first_in_block = sequence;
        }
        self.last_sequence = sequence;
        Ok(())
    }

    fn close_block(&mut self) -> Result<(), CopyError> {
        if self.block.is_empty() {
            return Ok(());
        }

        let path = self.path.join(format!("msgs/{}.blk", self.block_number));
        let owner = Owner::Block(&self.name, self.block_number);
        if let Some(seed) = self.create_seed(&path.with_extension("key"), owner)? {
            seed.apply_to_block(&mut self.block);
        }
        write_file(&path, &self.block)?;

        self.block.clear();
        self.block_number += 1;
        self.checksum = block::checksum(&self.name, self.block_number);
        Ok(())
    }

    /// Creates a seed (a random encryption key) and writes it to the key file at `path`. Returns
    /// `None` if no key is configured.
    fn create_seed(&self, path: &Path, owner: Owner<'_>) -> Result<Option<Seed>, CopyError> {
        let created = Seed::create(self.keys, self.account, owner, random()?, random()?);
        let result = created.map(|(seed, file)| write_file(path, &file).map(|()| seed));
        result.transpose()
    }

    /// Writes `meta.key`, `meta.inf` and `meta.sum`. `name` keys the checksum.
    fn write_meta(
        &self,
        directory: &Path,
        owner: Owner<'_>,
        name: &str,
        plain: Vec<u8>,
    ) -> Result<Option<Seed>, CopyError> {
        let seed = self.create_seed(&directory.join("meta.key"), owner)?;
        let file = seal_if_keyed(seed.as_ref(), plain)?;
        write_file(&directory.join("meta.inf"), &file)?;
        let checksum = meta::checksum_hex(name, &file);
        write_file(&directory.join("meta.sum"), checksum.as_bytes())?;
        Ok(seed)
    }
}

impl Writer for NatsWriter<'_> {
    fn add(&mut self, sequence: Sequence, message: &NewMessage<'_>) -> Result<(), CopyError> {
        self.ensure_capacity(sequence, Storage::File.message_bytes(message))?;
        let result = block::write_message(&mut self.block, &self.checksum, sequence, message);
        result.map_err(|reason| format!("message {sequence}: {reason}").into())
    }

    fn finish(&mut self, stream: &PortableStream) -> Result<PathBuf, CopyError> {
        // The last message was deleted. An erased record preserves the stream's last sequence.
        if stream.last > self.last_sequence {
            self.ensure_capacity(stream.last, 0)?;
            let last = stream.last;
            let time = stream.last_time;
            block::write_erased(&mut self.block, &self.checksum, last, time)
                .map_err(String::from)?;
        }
        self.close_block()?;

        let plain = meta::write_stream(stream);
        self.write_meta(&self.path, Owner::Stream(&self.name), &self.name, plain)?;

        for (name, consumer) in &stream.consumers {
            let directory = safe_join(&self.path.join("obs"), name)?;
            create_dir(&directory)?;
            let checksum_name = format!("{}/{name}", self.name);
            let owner = Owner::Consumer(&self.name, name);
            let plain = meta::write_consumer(name, consumer);
            let seed = self.write_meta(&directory, owner, &checksum_name, plain)?;
            if let Some(state) = &consumer.progress {
                let plain = progress::write(state, consumer.config.max_deliver);
                let file = seal_if_keyed(seed.as_ref(), plain)?;
                write_file(&directory.join("o.dat"), &file)?;
            }
        }

        if !stream.sources.0.is_empty() {
            let file = sources::write(&stream.sources, stream.last);
            write_file(&self.path.join("sources.db"), &file)?;
        }
        Ok(self.path.clone())
    }
}

/// Joins `name` to `directory`. nats-server does not escape names, so unsafe ones are rejected.
fn safe_join(directory: &Path, name: &str) -> Result<PathBuf, String> {
    if ["", ".", ".."].contains(&name) || name.contains(['/', '\0']) {
        Err(format!(
            "nats-server cannot have a directory named {name:?}"
        ))
    } else {
        Ok(directory.join(name))
    }
}

fn seal_if_keyed(seed: Option<&Seed>, plain: Vec<u8>) -> Result<Vec<u8>, CopyError> {
    Ok(match seed {
        Some(seed) => seed.seal(&plain, &random()?),
        None => plain,
    })
}

fn create_dir(path: &Path) -> Result<(), CopyError> {
    create_directories(path).map_err(|error| CopyError::Target(path_error(path)(error)))
}

fn write_file(path: &Path, bytes: &[u8]) -> Result<(), CopyError> {
    let mut options = File::options();
    let file = options.write(true).create_new(true).mode(0o600).open(path);
    let result = file.and_then(|mut file| file.write_all(bytes));
    result.map_err(|error| CopyError::Target(path_error(path)(error)))
}
