//! The thread of a shard, pinned to a core. *Start-up.*
#![allow(
    clippy::disallowed_methods,
    reason = "a shard that has not begun may wait, and looks at the clock for that"
)]

use super::acceptor::{Acceptor, ListeningSockets};
use super::directive::{Directive, Report};
use super::engine::{self, Engine, remedy};
use super::environment::Environment;
use super::machine::cores::{Core, ThreadId};
use super::machine::scheduler;
use super::pump::Pump;
use std::io;
use std::sync::mpsc::Receiver;
use std::thread::JoinHandle;
use std::time::Instant;
use trunkline_configuration::base::ids::ShardId;
use trunkline_configuration::base::log::{Level, Record};
use trunkline_shards::shard::Shard;

/// Starts the thread of a shard, pinned to `core` if there is one for it alone. `begin` makes the
/// shard on that thread, which it never leaves.
///
/// # Errors
/// When the thread cannot be made. Later errors come as a [`Report::Failed`].
pub fn spawn(
    id: ShardId,
    begin: impl FnOnce() -> Shard + Send + 'static,
    core: Option<Core>,
    directives: Receiver<Directive>,
    listening_sockets: Option<ListeningSockets>,
    environment: Environment,
) -> io::Result<JoinHandle<()>> {
    std::thread::Builder::new()
        .name(format!("shard-{id}"))
        .spawn(move || {
            let reports = environment.reports.clone();
            if let Err(why) = run(id, begin, core, directives, listening_sockets, environment) {
                reports.send(Report::Failed(id, why));
            }
        })
}

fn run(
    id: ShardId,
    begin: impl FnOnce() -> Shard,
    core: Option<Core>,
    directives: Receiver<Directive>,
    listening_sockets: Option<ListeningSockets>,
    environment: Environment,
) -> Result<(), String> {
    // This comes before the thread has any memory, so that the memory is near the core.
    if let Some(core) = core
        && let Err(why) = ThreadId::current().pin(core)
    {
        let text = format!("Shard {id} is not pinned to core {core}: {why}");
        environment.logger.log(Record::new(Level::Warn, text));
    }
    scheduler::ask_for_short_slices();
    let deadline = Instant::now() + engine::LOCKED_MEMORY_WAIT_MAX;
    let Engine { executor, ring } = Engine::build_by(deadline, id)
        .map_err(|error| format!("has no ring: {error}; {}", remedy(&error)))?;
    executor.run(async move {
        let acceptor = listening_sockets.map(|listening_sockets| {
            let Environment { bells, loads, .. } = &environment;
            Acceptor::new(listening_sockets, bells.clone(), loads.clone())
        });
        let pump = Pump::new(begin(), ring, directives, acceptor, environment);
        pump.run().await.map_err(|error| error.to_string())
    })
}
