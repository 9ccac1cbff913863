//! What the machine has for streams, and what a reload may change about their store. *Control
//! path.*

use crate::config::jetstream::FoundStores;
use crate::config::{Jetstream, Options};
use crate::runtime::machine::capacity;

/// If the machine does not tell its size. These are nats-server's.
const MEMORY_DEFAULT: u64 = 256 << 20;
const DISK_DEFAULT: u64 = 1 << 40;
const CACHE_DEFAULT: u64 = 64 << 20;

/// The cache of files gets this part of the machine's memory.
const CACHE_PART: u64 = 32;
/// The indexes may take this part. At their limit messages are refused, so it is large.
const INDEX_PART: u64 = 2;
/// Streams and consumers themselves may take this part.
const ASSETS_PART: u64 = 4;

/// Finds what the machine has for JetStream: three quarters of what is free. What its files take
/// already is added, so that a restart does not lower the limit.
///
/// # Errors
/// nats-server's text, if the limits of the accounts promise more than there is.
pub(super) fn find(options: &mut Options) -> Result<(), String> {
    let Some(jetstream) = &mut options.jetstream else {
        return Ok(());
    };
    let share = |bytes: Option<u64>| bytes.map(|bytes| bytes / 4 * 3);
    let memory = share(capacity::memory_bytes()).unwrap_or(MEMORY_DEFAULT);
    let directory = jetstream.directory();
    let free = share(capacity::free_disk_bytes(directory)).unwrap_or(DISK_DEFAULT);
    let disk = free.saturating_add(capacity::used_disk_bytes(directory));
    let part = |part, default| capacity::memory_bytes().map_or(default, |bytes| bytes / part);
    jetstream.found = FoundStores {
        memory,
        files: disk,
        cache: part(CACHE_PART, CACHE_DEFAULT),
        index: part(INDEX_PART, MEMORY_DEFAULT),
        assets: part(ASSETS_PART, MEMORY_DEFAULT),
    };
    let refusal = jetstream.refusal_of(&options.accounts);
    refusal.map_or(Ok(()), |why| {
        let text = "Can't start JetStream: Error enabling jetstream on configured accounts";
        Err(format!("{text}: {why}"))
    })
}

/// Gives new options the store that the server has opened at its start. `None`: it has none.
///
/// # Errors
/// nats-server's text, if they need another store.
pub(super) fn keep(options: &mut Options, opened: Option<&Jetstream>) -> Result<(), String> {
    match (&mut options.jetstream, opened) {
        (None, _) => Ok(()),
        (Some(_), None) => {
            Err("config reload not supported for JetStream: old=false, new=true".to_owned())
        }
        (Some(jetstream), Some(opened)) => {
            jetstream.found = opened.found;
            match (&jetstream.store_dir, &opened.store_dir) {
                (new, old) if new == old => Ok(()),
                (None, _) => {
                    Err("config reload not supported for jetstream storage dir".to_owned())
                }
                _ => Err("config reload not supported for jetstream storage directory".to_owned()),
            }
        }
    }
}
