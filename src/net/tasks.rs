//! Threads beside the shards that run tasks of tokio. *Control path.*

use std::io;
use tokio::task::LocalSet;
use trunkline_os::machine::scheduler;

/// Pages and logins may wait, messages may not. Where such a thread shares a core with a shard, the
/// shard gets nearly all of it.
const NICENESS: i32 = 10;
/// Further threads for work that blocks. They end after ten seconds without work.
const BLOCKING_THREADS_MAX: usize = 32;

/// Starts a thread that runs `main`, and the tasks that it spawns, until `main` ends.
///
/// # Errors
/// When the thread cannot be started.
pub fn spawn_thread(name: &str, main: impl AsyncFnOnce() + Send + 'static) -> io::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread()
        .enable_io()
        .enable_time()
        .max_blocking_threads(BLOCKING_THREADS_MAX)
        .thread_name(format!("{name}-io"))
        .build()?;
    std::thread::Builder::new()
        .name(name.to_owned())
        .spawn(move || {
            scheduler::be_polite(NICENESS);
            LocalSet::new().block_on(&runtime, main());
        })?;
    Ok(())
}

/// Runs hyper's own tasks on the thread that has the connection.
#[derive(Clone, Copy, Debug)]
pub struct OnThisThread;

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for OnThisThread {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}
