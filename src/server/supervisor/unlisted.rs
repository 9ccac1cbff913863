//! Retries the accounts whose directories could not be listed at startup. Their streams stay
//! offline until a background thread succeeds. *Only after such a start.*
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "this thread may wait"
)]

use std::sync::{Arc, mpsc};
use std::time::Duration;
use std::{io, thread};
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_base::rng::Rng;
use trunkline_disk::directory::StoreDirectory;
use trunkline_disk::recovery::recover_listed;
use trunkline_jetstream::host::RecoveredPart;
use trunkline_jetstream::host::StreamShards;
use trunkline_os::logger::Logger;
use trunkline_runtime::directive::Directive;
use trunkline_runtime::doorbell::Doorbells;
use trunkline_shards::shard::{distribute_streams, frontend_shard};

const RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// Number of streams that a shard adopts at a time.
const STREAMS_PER_TURN: usize = 8;

/// Spawns a thread that retries the directories of `accounts` until all are listed. `seed` seeds
/// the random numbers of recovery, and must be secret.
///
/// # Errors
/// If the thread cannot be spawned.
pub(super) fn spawn_retry_thread(
    mut accounts: Vec<String>,
    store: &Arc<StoreDirectory>,
    seed: u64,
    doorbells: &Doorbells,
    logger: &Logger,
) -> io::Result<()> {
    if accounts.is_empty() {
        return Ok(());
    }

    let store = Arc::clone(store);
    let doorbells = doorbells.clone();
    let logger = logger.clone();
    let mut rng = Rng::from_seed(seed);
    let thread = thread::Builder::new().name("store-list".to_owned());
    let thread = thread.spawn(move || {
        while !accounts.is_empty() {
            thread::sleep(RETRY_INTERVAL);
            accounts.retain(|name| {
                try_adopt_account(name, &store, rng.next_u64(), &doorbells, &logger).is_none()
            });
        }
    });
    thread.map(drop)
}

/// Hands an account's streams to the shards. Returns `None` if its directory is still unusable.
fn try_adopt_account(
    account: &str,
    store: &StoreDirectory,
    seed: u64,
    doorbells: &Doorbells,
    logger: &Logger,
) -> Option<()> {
    let listed = store.list_account(account).ok()?;
    let recovered = recover_listed(store, listed, seed, logger).ok()?;
    let found = recovered
        .into_iter()
        .map(|stream| (stream.directory, stream.restored))
        .collect();

    let frontend = frontend_shard(account, doorbells.shards());
    // Spreading suits every placement, and this case is rare.
    let shards = StreamShards {
        count: doorbells.shards(),
        is_packed: false,
    };
    let by_shard = distribute_streams(found, shards);
    let mut parts: Vec<_> = (0..).map(ShardId).zip(by_shard).collect();

    // Start with the shard of the account's JetStream frontend, which takes its API requests, so
    // that the frontend knows a stream before the shard that runs it does. The end of the listing
    // comes last: requests are rejected until all shards know their streams.
    parts.swap(0, frontend.index());
    parts.push((frontend, vec![RecoveredPart::end_of_listing(account)]));

    for (shard, mut streams) in parts {
        while !streams.is_empty() {
            let batch = streams
                .drain(..streams.len().min(STREAMS_PER_TURN))
                .collect();
            let (sender, done_rx) = mpsc::channel();
            doorbells.send_blocking(shard, Directive::Inherit(batch, sender));
            // The shard drops the sender when it is done.
            let _ = done_rx.recv();
        }
    }

    let text = format!("Store: the directory of account {account:?} can be read again");
    logger.log(Record::new(Level::Info, text));
    Some(())
}
