//! Process-wide settings: the descriptor limit, panic behaviour, and randomness. *Start-up.*

use rustix::io::fcntl_dupfd_cloexec;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use rustix::rand::{GetRandomFlags, getrandom};
use rustix::thread::{MembarrierCommand, membarrier};
use std::os::fd::RawFd;
use trunkline_base::log::{Level, Record};
use trunkline_base::secrets::Secrets;
use trunkline_os::logger::Logger;
use trunkline_routing::auth::NonceKey;

/// Initial size of the descriptor table, which is the default of `max_connections`. It takes half a
/// MiB of kernel memory.
const INITIAL_DESCRIPTOR_TABLE_SIZE: RawFd = 1 << 16;

/// Changes the settings that are slow to change in a process with several threads, where the
/// kernel waits 10 ms or more for an RCU grace period. Call it before the first thread starts.
pub(super) fn prepare_for_threads() {
    raise_descriptor_limit();
    enlarge_descriptor_table();

    // glommio registers for this barrier when its first executor starts, and handles a failure.
    let _ = membarrier(MembarrierCommand::RegisterPrivateExpedited);
}

/// Raises the open file limit to the hard limit, because every connection needs a descriptor. Go
/// programs do the same at startup.
fn raise_descriptor_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    // There is no log yet, so `check_descriptor_limit` reports a failure.
    let _ = setrlimit(Resource::Nofile, raised);
}

/// Warns if the open file limit is below the hard limit.
pub(super) fn check_descriptor_limit(logger: &Logger) {
    let limit = getrlimit(Resource::Nofile);
    if limit.current != limit.maximum {
        let text = "The limit of open files could not be raised; see `ulimit -n`";
        logger.log(Record::new(Level::Warn, text));
    }
}

/// Grows the kernel's descriptor table up front. Otherwise the kernel doubles it on demand, which
/// stalls the accepting shard for 10 to 30 ms each time.
fn enlarge_descriptor_table() {
    let limit = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let count = RawFd::try_from(limit).map_or(INITIAL_DESCRIPTOR_TABLE_SIZE, |limit| {
        limit.min(INITIAL_DESCRIPTOR_TABLE_SIZE)
    });
    // Opening the highest descriptor grows the table, which keeps its size once the descriptor is
    // closed. If this fails, the table grows on demand.
    drop(fcntl_dupfd_cloexec(std::io::stderr(), count - 1));
}

/// Makes any panic abort the process, in debug builds too (promise 8 of
/// docs/internals/architecture.md).
pub(super) fn abort_on_panic() {
    let default_hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |info| {
        default_hook(info);
        std::process::abort();
    }));
}

/// Generates the key from which nonces are derived.
pub fn nonce_key() -> Result<NonceKey, String> {
    random().map(NonceKey::new)
}

/// Creates a generator of secrets for one thread.
pub(super) fn secrets() -> Result<Secrets, String> {
    random().map(Secrets::from_key)
}

/// Random bytes from the kernel.
fn random() -> Result<[u8; 32], String> {
    let mut random = [0; 32];
    // A request this small is either filled completely or fails.
    match getrandom(&mut random, GetRandomFlags::empty()) {
        Ok(len) if len == random.len() => Ok(random),
        Ok(_) => Err("The kernel returned too few random bytes".to_owned()),
        Err(error) => Err(format!("The kernel returned no random bytes: {error}")),
    }
}
