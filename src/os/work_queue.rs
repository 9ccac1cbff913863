//! A job queue for worker threads that may block. The workers sleep until there is work.
#![allow(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "these threads may wait; a shard that brings work finds the lock free or held for some microseconds"
)]

use std::sync::{Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

/// A blocking queue. `W` is the container for the pending work.
#[derive(Debug, Default)]
pub struct WorkQueue<W> {
    state: Mutex<QueueState<W>>,
    condvar: Condvar,
}

#[derive(Debug, Default)]
pub struct QueueState<W> {
    pub work: W,
    is_closed: bool,
}

impl<W> WorkQueue<W> {
    pub fn lock(&self) -> MutexGuard<'_, QueueState<W>> {
        // Poisoning can be ignored, because a worker's panic ends the process.
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one waiting thread.
    pub fn wake_one(&self) {
        self.condvar.notify_one();
    }

    /// Closes the queue. The workers finish the remaining work.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.condvar.notify_all();
    }

    /// Blocks while `keep_waiting` holds, for at most `timeout`. A submitter uses this to wait for
    /// its result, which the worker signals with [`WorkQueue::wake_one`].
    pub fn wait_while<'a>(
        &self,
        state: MutexGuard<'a, QueueState<W>>,
        timeout: Duration,
        keep_waiting: impl Fn(&W) -> bool,
    ) -> MutexGuard<'a, QueueState<W>> {
        let result = self
            .condvar
            .wait_timeout_while(state, timeout, |guard| keep_waiting(&guard.work));
        result.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Blocks until `take` returns a job. Returns `None` once the queue is closed and drained.
    pub fn next<T>(&self, take: impl Fn(&mut W) -> Option<T>) -> Option<T> {
        let mut state = self.lock();
        loop {
            if let Some(job) = take(&mut state.work) {
                return Some(job);
            }
            if state.is_closed {
                return None;
            }
            let result = self.condvar.wait(state);
            state = result.unwrap_or_else(PoisonError::into_inner);
        }
    }
}
