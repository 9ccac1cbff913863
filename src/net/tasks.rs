//! Auxiliary threads that run tokio tasks alongside the shards. *Control path.*

use std::io;
use tokio::task::LocalSet;
use trunkline_os::machine::scheduler;

/// The nice value of these threads. Monitoring pages and logins can wait, but messages cannot. With
/// this value, a shard that shares a core with such a thread gets nearly all of the CPU time.
const NICENESS: i32 = 10;
/// Maximum number of additional threads for blocking work. They exit after ten idle seconds.
const BLOCKING_THREADS_MAX: usize = 32;

/// Starts a thread that runs `main`, and the tasks that it spawns, until `main` returns.
///
/// # Errors
/// If the thread cannot be started.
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
            scheduler::lower_priority(NICENESS);
            LocalSet::new().block_on(&runtime, main());
        })?;
    Ok(())
}

/// An executor that runs hyper's internal tasks on the thread that owns the connection.
#[derive(Clone, Copy, Debug)]
pub struct LocalExecutor;

impl<F: Future<Output = ()> + 'static> hyper::rt::Executor<F> for LocalExecutor {
    fn execute(&self, task: F) {
        tokio::task::spawn_local(task);
    }
}
