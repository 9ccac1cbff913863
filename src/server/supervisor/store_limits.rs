//! Derives the server's memory and storage limits from the machine, and restricts what a reload may
//! change about the store. *Control path.*

use std::path::{Path, PathBuf};
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::jetstream::DetectedStoreLimits;
use trunkline_configuration::config::memory::MemoryUse;
use trunkline_configuration::config::{Jetstream, Options};
use trunkline_configuration::model::{Account, JetstreamLimits};
use trunkline_disk::directory::is_store;
use trunkline_os::machine::{capacity, memory};

/// The fallback if the disk's free space is unknown, as in nats-server.
const DEFAULT_DISK_BYTES: u64 = 1 << 40;

/// The subdirectory of `store_dir` that holds the store.
const STORE_SUBDIRECTORY: &str = "jetstream";

/// Determines the memory limit, the store's directory, and its disk limit. The disk limit is three
/// quarters of the free space, plus the space that the store already uses, so that a restart does
/// not lower the limit.
///
/// # Errors
/// nats-server's message, if the accounts' limits add up to more than is available.
pub(super) fn detect_limits(options: &mut Options) -> Result<(), String> {
    let budget = memory::budget(options.memory_limit);
    options.memory = budget;

    // The memory budget for assets (streams and consumers) must fit a whole message, because a
    // restore buffers one there. It needs a margin, since one account gets at most seven eighths of
    // it.
    let min_asset_bytes = u64::from(options.max_payload) * 3 / 2;
    let Some(jetstream) = &mut options.jetstream else {
        return Ok(());
    };

    if let Some(parent) = parent_of_store(jetstream.directory()) {
        jetstream.store_dir = Some(parent);
    }

    let directory = &jetstream.store_root();
    let free = capacity::free_disk_bytes(directory).map_or(DEFAULT_DISK_BYTES, |free| free / 4 * 3);
    let disk = free.saturating_add(capacity::used_disk_bytes(directory));
    jetstream.detected = DetectedStoreLimits {
        memory: budget.share_of(MemoryUse::MemoryStreams),
        reservable_memory: budget.reservable(),
        files: disk,
        cache: budget.share_of(MemoryUse::Cache),
        index: budget.share_of(MemoryUse::Index),
        assets: budget.share_of(MemoryUse::Assets).max(min_asset_bytes),
    };

    if options.cluster.is_some() {
        // In a cluster, the accounts share the space of all servers.
        return Ok(());
    }
    fit_accounts(jetstream, &options.accounts)
        .map_err(|reason| format!("Can't start JetStream: {reason}"))
}

/// The log lines about the memory limit that [`detect_limits`] has determined.
pub(super) fn memory_records(options: &Options) -> Vec<Record> {
    let budget = options.memory;
    let available = memory::available();
    let text = format!("Memory limit: {}", budget.describe());
    let mut records = vec![Record::new(Level::Info, text)];

    if options.memory_limit.is_some() && budget.bytes > available.bytes {
        let available = available.describe();
        let text = format!("memory_limit exceeds the memory available to the process: {available}");
        records.push(Record::new(Level::Warn, text));
    }
    if let Some(text) = options.memory_warning() {
        records.push(Record::new(Level::Warn, text));
    }
    records
}

/// Returns the intended `store_dir` if `directory` is itself a store and contains none. The log and
/// `/varz` show the store's directory, so operators tend to configure that one.
fn parent_of_store(directory: &Path) -> Option<PathBuf> {
    if !is_store(directory) || is_store(&directory.join(STORE_SUBDIRECTORY)) {
        return None;
    }
    let directory = std::path::absolute(directory).ok()?;
    if !directory.ends_with(STORE_SUBDIRECTORY) {
        return None;
    }
    directory.parent().map(Path::to_owned)
}

/// A warning for the operator if the configured `store_dir` is itself a store.
pub(super) fn store_dir_warning(options: &Options) -> Option<String> {
    let directory = options.jetstream.as_ref()?.directory();
    let path = directory.display();
    match parent_of_store(directory) {
        Some(parent) => Some(format!(
            "The store_dir {path} points to the store instead of its parent directory. The server \
             uses this store, but you should set store_dir to {}",
            parent.display()
        )),
        None => (is_store(directory) && is_store(&directory.join(STORE_SUBDIRECTORY))).then(|| {
            format!(
                "The store_dir {path} is itself a store, and contains a second store. The server \
                 uses the inner store, and ignores the streams of the outer one"
            )
        }),
    }
}

/// Checks that the server can provide the sum of the accounts' limits. The default of
/// `max_memory_store` grows to that sum.
///
/// # Errors
/// nats-server's message, extended with the first account that does not fit, and the numbers.
fn fit_accounts(jetstream: &mut Jetstream, accounts: &[Account]) -> Result<(), String> {
    let memory = AccountLimit {
        of_account: |limits| limits.max_memory,
        key: "max_memory",
        server_key: "max_memory_store",
        error: "insufficient memory resources available (10028)",
    };
    let reserved = memory.sum(accounts, jetstream.reservable_memory())?;
    jetstream.detected.memory = jetstream.detected.memory.max(reserved);

    let files = AccountLimit {
        of_account: |limits| limits.max_storage,
        key: "max_file",
        server_key: "max_file_store",
        error: "insufficient storage resources available (10047)",
    };
    files.sum(accounts, jetstream.file_store_limit()).map(drop)
}

/// A limit of each account, whose sum must fit a limit of the server.
struct AccountLimit {
    of_account: fn(&JetstreamLimits) -> i64,
    /// The names of both limits in the configuration file.
    key: &'static str,
    server_key: &'static str,
    /// nats-server's error for a sum that does not fit.
    error: &'static str,
}

impl AccountLimit {
    /// Adds up the limits of `accounts`, and fails at the first that takes the sum above `max`.
    fn sum(&self, accounts: &[Account], max: u64) -> Result<u64, String> {
        let mut sum = 0_u64;
        for account in accounts {
            let limit = account.jetstream.as_ref().map_or(0, self.of_account).max(0);
            sum = sum.saturating_add(limit.unsigned_abs());
            if sum > max {
                return Err(format!(
                    "Error enabling jetstream on configured accounts: {}: account {:?} has a {} of \
                     {limit} bytes. With it the accounts have {sum} bytes, and the server's {} is \
                     {max}",
                    self.error, account.name, self.key, self.server_key
                ));
            }
        }
        Ok(sum)
    }
}

/// Carries the `old` memory limit and the store opened at startup over to new options. `opened` is
/// `None` if the server has no store.
///
/// # Errors
/// nats-server's message, if the new options need a different store, or if startup would fail with
/// their limits.
pub(super) fn carry_over(
    options: &mut Options,
    old: &Options,
    opened: Option<&Jetstream>,
) -> Result<(), String> {
    options.memory = old.memory;
    options.was_replicated = old.has_replicas() && !options.is_replicated();

    match (&mut options.jetstream, opened) {
        (None, _) => Ok(()),
        // The comparison of the options rejects this later, with an error that names streaming.
        (Some(_), None) if options.streaming.is_some() => Ok(()),
        (Some(_), None) => {
            Err("config reload not supported for JetStream: old=false, new=true".to_owned())
        }
        // This applies even if JetStream was turned off in between.
        (Some(jetstream), Some(opened)) if jetstream.archive != opened.archive => {
            Err("config reload not supported for the archive of jetstream".to_owned())
        }
        (Some(jetstream), Some(opened)) => {
            // Keep the limits that were detected earlier, so that a reload never lowers a default.
            let previous = old.jetstream.as_ref().unwrap_or(opened);
            jetstream.detected = previous.detected;
            jetstream.default_dir.clone_from(&previous.default_dir);
            if let Some(parent) = parent_of_store(jetstream.directory()) {
                jetstream.store_dir = Some(parent);
            }

            match (&jetstream.store_dir, &opened.store_dir) {
                (new, old) if new == old && options.cluster.is_some() => Ok(()),
                (new, old) if new == old => fit_accounts(jetstream, &options.accounts),
                (None, _) => {
                    Err("config reload not supported for jetstream storage dir".to_owned())
                }
                _ => Err("config reload not supported for jetstream storage directory".to_owned()),
            }
        }
    }
}
