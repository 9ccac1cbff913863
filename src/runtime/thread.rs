//! The thread of a shard, pinned to a core. *Start-up.*

use super::acceptor::{Acceptor, ListeningSockets};
use super::directive::Report;
use super::doorbell::Directives;
use super::engine::Engine;
use super::environment::Environment;
use super::pump::Pump;
use std::io;
use std::thread::JoinHandle;
use trunkline_base::ids::ShardId;
use trunkline_base::log::{Level, Record};
use trunkline_os::machine::cores::{self, Core};
use trunkline_os::machine::scheduler;
use trunkline_shards::shard::Shard;

/// Starts a shard's thread, pinned to `core` if it has a dedicated one. `build_shard` builds the
/// shard on that thread, which the shard never leaves. The closure is boxed to keep this function
/// non-generic. A generic function would be compiled in the caller's crate, at that crate's
/// optimisation level.
///
/// # Errors
/// If the thread cannot be created. Later errors are sent as a [`Report::Failed`].
pub fn spawn(
    id: ShardId,
    build_shard: Box<dyn FnOnce() -> Shard + Send>,
    core: Option<Core>,
    directives: Directives,
    listening_sockets: Option<ListeningSockets>,
    environment: Environment,
) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(format!("shard-{id}"))
        .spawn(move || {
            let reports = environment.reports.clone();
            if let Err(error) = run(
                id,
                build_shard,
                core,
                directives,
                listening_sockets,
                environment,
            ) {
                reports.send(Report::Failed(id, error));
            }
        })
}

fn run(
    id: ShardId,
    build_shard: Box<dyn FnOnce() -> Shard + Send>,
    core: Option<Core>,
    directives: Directives,
    listening_sockets: Option<ListeningSockets>,
    environment: Environment,
) -> Result<(), String> {
    // Pin before the thread allocates, so that its memory is local to the core.
    if let Some(core) = core
        && let Err(error) = cores::pin_this_thread(core)
    {
        let text = format!("Shard {id} is not pinned to core {core}: {error}");
        environment.logger.log(Record::new(Level::Warn, text));
    }
    scheduler::request_short_slices();

    let Engine { executor, driver } = environment.driver_choice.build(id)?;
    let acceptor = listening_sockets.map(|listening_sockets| {
        let Environment {
            doorbells,
            loads,
            store,
            ..
        } = &environment;
        Acceptor::new(
            listening_sockets,
            doorbells.clone(),
            loads.clone(),
            store.as_ref(),
        )
    });
    let mut pump = Pump::new(build_shard(), driver, directives, acceptor, environment);

    // The pump (the shard's event loop) is the executor's only task, and it blocks in its own ring,
    // so it never yields.
    let result = match executor {
        Some(executor) => executor.run(async move { pump.run() }),
        None => pump.run(),
    };
    result.map_err(|error| error.to_string())
}
