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
    waiting: Mutex<Waiting<W>>,
    filled: Condvar,
}

#[derive(Debug, Default)]
pub struct Waiting<W> {
    pub work: W,
    is_closed: bool,
}

impl<W> WorkQueue<W> {
    pub fn lock(&self) -> MutexGuard<'_, Waiting<W>> {
        // Poisoning can be ignored, because a worker's panic ends the process.
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Wakes one waiting thread.
    pub fn wake_one(&self) {
        self.filled.notify_one();
    }

    /// Closes the queue. The workers finish the remaining work.
    pub fn close(&self) {
        self.lock().is_closed = true;
        self.filled.notify_all();
    }

    /// Blocks while `keep_waiting` holds, for at most `timeout`. A submitter uses this to wait for
    /// its result, which the worker signals with [`WorkQueue::wake_one`].
    pub fn wait_while<'a>(
        &self,
        waiting: MutexGuard<'a, Waiting<W>>,
        at_most: Duration,
        goes_on: impl Fn(&W) -> bool,
    ) -> MutexGuard<'a, Waiting<W>> {
        let woken = self
            .filled
            .wait_timeout_while(waiting, at_most, |it| goes_on(&it.work));
        woken.unwrap_or_else(PoisonError::into_inner).0
    }

    /// Blocks until `take` returns a job. Returns `None` once the queue is closed and drained.
    pub fn next<T>(&self, take: impl Fn(&mut W) -> Option<T>) -> Option<T> {
        let mut waiting = self.lock();
        loop {
            if let Some(task) = take(&mut waiting.work) {
                return Some(task);
            }
            if waiting.is_closed {
                return None;
            }
            let woken = self.filled.wait(waiting);
            waiting = woken.unwrap_or_else(PoisonError::into_inner);
        }
    }
}
