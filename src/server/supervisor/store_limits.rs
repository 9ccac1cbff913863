//! What the machine has for the server and its streams, and what a reload may change about their
//! store. *Control path.*

use std::path::{Path, PathBuf};
use trunkline_base::log::{Level, Record};
use trunkline_configuration::config::jetstream::FoundStores;
use trunkline_configuration::config::memory::Part;
use trunkline_configuration::config::{Jetstream, Options};
use trunkline_configuration::model::{Account, JetstreamLimits};
use trunkline_disk::directory::is_store;
use trunkline_os::machine::{capacity, memory};

/// If the disk does not tell its size. This is nats-server's.
const DISK_DEFAULT: u64 = 1 << 40;

/// The directory in `store_dir` that has the store.
const STORE: &str = "jetstream";

/// Finds the limit of memory, the store, and what the disk has for it: three quarters of what is
/// free. What its files take already is added, so that a restart does not lower the limit.
///
/// # Errors
/// nats-server's text, if the limits of the accounts promise more than there is.
pub(super) fn find(options: &mut Options) -> Result<(), String> {
    let budget = memory::budget(options.memory_limit);
    options.memory = budget;
    // A restore holds a whole message in this budget, of which one account gets seven eighths.
    let assets_min = u64::from(options.max_payload) * 3 / 2;
    let Some(jetstream) = &mut options.jetstream else {
        return Ok(());
    };
    let share = |bytes: Option<u64>| bytes.map(|bytes| bytes / 4 * 3);
    if let Some(parent) = parent_of_store(jetstream.directory()) {
        jetstream.store_dir = Some(parent);
    }
    let directory = &jetstream.store();
    let free = share(capacity::free_disk_bytes(directory)).unwrap_or(DISK_DEFAULT);
    let disk = free.saturating_add(capacity::used_disk_bytes(directory));
    jetstream.found = FoundStores {
        memory: budget.part(Part::MemoryStreams),
        promisable_memory: budget.promisable(),
        files: disk,
        cache: budget.part(Part::Cache),
        index: budget.part(Part::Index),
        assets: budget.part(Part::Assets).max(assets_min),
    };
    if options.cluster.is_some() {
        // The accounts share the space of all servers.
        return Ok(());
    }
    fit_accounts(jetstream, &options.accounts)
        .map_err(|why| format!("Can't start JetStream: {why}"))
}

/// What the log says about the limit of memory that [`find`] has found.
pub(super) fn memory_records(options: &Options) -> Vec<Record> {
    let budget = options.memory;
    let available = memory::available();
    let too_high = (options.memory_limit.is_some() && budget.bytes > available.bytes).then(|| {
        let available = available.described();
        format!("memory_limit is more than the process may have: {available}")
    });
    let limit = Record::new(Level::Info, format!("Memory limit: {}", budget.described()));
    let warnings = too_high.into_iter().chain(options.memory_warning());
    let warnings = warnings.map(|text| Record::new(Level::Warn, text));
    std::iter::once(limit).chain(warnings).collect()
}

/// The `store_dir` that is meant, if `directory` is a store itself and has none in it. The log and
/// `/varz` show the directory of the store, so operators name that one.
fn parent_of_store(directory: &Path) -> Option<PathBuf> {
    if !is_store(directory) || is_store(&directory.join(STORE)) {
        return None;
    }
    let directory = std::path::absolute(directory).ok()?;
    let parent = directory.parent().filter(|_| directory.ends_with(STORE));
    parent.map(Path::to_owned)
}

/// What an operator should know about the `store_dir` that is configured.
pub(super) fn warning(options: &Options) -> Option<String> {
    let directory = options.jetstream.as_ref()?.directory();
    let shown = directory.display();
    match parent_of_store(directory) {
        Some(parent) => Some(format!(
            "The store_dir {shown} is a store itself, and is used. Set store_dir to {}",
            parent.display()
        )),
        None => (is_store(directory) && is_store(&directory.join(STORE))).then(|| {
            format!("The store_dir {shown} is a store itself, whose streams are not used: it has a second store in it")
        }),
    }
}

/// Checks that the server has what the limits of the accounts promise. The default of
/// `max_memory_store` grows to what they promise.
///
/// # Errors
/// nats-server's text, with the first account that does not fit, and the numbers.
fn fit_accounts(jetstream: &mut Jetstream, accounts: &[Account]) -> Result<(), String> {
    let check = |limit: fn(&JetstreamLimits) -> i64,
                 max: u64,
                 [error, key, server_key]: [&str; 3]| {
        let mut sum = 0_u64;
        for account in accounts {
            let own = account.jetstream.as_ref().map_or(0, limit).max(0);
            sum = sum.saturating_add(own.unsigned_abs());
            if sum > max {
                return Err(format!(
                    "Error enabling jetstream on configured accounts: {error}: account {:?} has a \
                     {key} of {own} bytes. With it the accounts have {sum} bytes, and the \
                     server's {server_key} is {max}",
                    account.name
                ));
            }
        }
        Ok(sum)
    };
    let error = "insufficient memory resources available (10028)";
    let texts = [error, "max_memory", "max_memory_store"];
    let promised = check(
        |limits| limits.max_memory,
        jetstream.promisable_memory(),
        texts,
    )?;
    jetstream.found.memory = jetstream.found.memory.max(promised);
    let error = "insufficient storage resources available (10047)";
    let texts = [error, "max_file", "max_file_store"];
    check(|limits| limits.max_storage, jetstream.file_store(), texts).map(|_| ())
}

/// Gives new options the limit of memory of the `old` ones, and the store that the server has
/// opened at its start. `None`: it has none.
///
/// # Errors
/// nats-server's text, if they need another store, or if a start with their limits would fail.
pub(super) fn keep(
    options: &mut Options,
    old: &Options,
    opened: Option<&Jetstream>,
) -> Result<(), String> {
    options.memory = old.memory;
    options.was_replicated = old.has_replicas() && !options.is_replicated();
    match (&mut options.jetstream, opened) {
        (None, _) => Ok(()),
        // The comparison of the options refuses this by the name of streaming.
        (Some(_), None) if options.streaming.is_some() => Ok(()),
        (Some(_), None) => {
            Err("config reload not supported for JetStream: old=false, new=true".to_owned())
        }
        // Also if JetStream has been off in between.
        (Some(jetstream), Some(opened)) if jetstream.archive != opened.archive => {
            Err("config reload not supported for the archive of jetstream".to_owned())
        }
        (Some(jetstream), Some(opened)) => {
            // A reload lowers no default.
            let running = old.jetstream.as_ref().unwrap_or(opened);
            jetstream.found = running.found;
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
