//! The coordinator's handle to the load threads of a run.
//!
//! Dropping [`LoadThreads`] stops and joins all threads, so no load continues after an error.

use super::command::{Command, Report, RunContext, ThreadResult};
use super::connect::system_error;
use super::counters::{SharedCounters, Totals};
use super::pacing::Clock;
use super::plan::ThreadPlan;
use super::worker::Worker;
use super::{LoadError, Settings};
use crate::rng::Rng;
use crate::wire::Wire;
use core_affinity::CoreId;
use mio::{Poll, Token, Waker};
use std::panic::resume_unwind;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::SystemTime;

pub(super) struct LoadThreads {
    threads: Vec<LoadThread>,
    pub(super) reports: Receiver<Report>,
    pub(super) clock: Clock,
    /// Set to interrupt threads that are still connecting.
    stop: Arc<AtomicBool>,
    /// See [`LoadThreads::stop_and_collect`].
    is_complete: Arc<AtomicBool>,
}

struct LoadThread {
    commands: Sender<Command>,
    waker: Waker,
    counters: Arc<SharedCounters>,
    handle: Option<JoinHandle<Option<ThreadResult>>>,
}

impl LoadThreads {
    pub(super) fn start<W: Wire>(
        context: &RunContext,
        settings: &Settings,
        plans: Vec<ThreadPlan>,
    ) -> Result<LoadThreads, LoadError> {
        let (sender, reports) = mpsc::channel();
        let mut threads = LoadThreads {
            threads: Vec::new(),
            reports,
            clock: context.clock,
            stop: Arc::clone(&context.stop),
            is_complete: Arc::default(),
        };
        for (index, plan) in plans.into_iter().enumerate() {
            let core = match settings.pin.len() {
                0 => None,
                cores => Some(settings.pin[index % cores]),
            };
            threads.spawn::<W>(index, core, context.clone(), plan, sender.clone())?;
        }
        Ok(threads)
    }

    fn spawn<W: Wire>(
        &mut self,
        index: usize,
        core: Option<usize>,
        context: RunContext,
        plan: ThreadPlan,
        reports: Sender<Report>,
    ) -> Result<(), LoadError> {
        let poll = Poll::new().map_err(system_error("create an epoll instance"))?;
        let waker = Waker::new(poll.registry(), Token(plan.specs.len()))
            .map_err(system_error("make a wake-up"))?;
        let (commands, command_rx) = mpsc::channel();
        let counters = Arc::<SharedCounters>::default();
        let thread_counters = Arc::clone(&counters);
        let is_complete = Arc::clone(&self.is_complete);
        let work = move || {
            if let Some(id) = core {
                core_affinity::set_for_current(CoreId { id });
            }
            match Worker::<W>::open(context, plan, poll, thread_counters, reports.clone()) {
                Ok(worker) => worker.map(|worker| worker.run(&command_rx, &is_complete)),
                Err(error) => {
                    // The send fails only if the run has already ended, because another thread
                    // failed first.
                    let _ = reports.send(Report::Failed(error));
                    None
                }
            }
        };
        let handle = thread::Builder::new()
            .name(format!("load-{index}"))
            .spawn(work)
            .map_err(system_error("start a thread"))?;
        self.threads.push(LoadThread {
            commands,
            waker,
            counters,
            handle: Some(handle),
        });
        Ok(())
    }

    pub(super) fn count(&self) -> usize {
        self.threads.len()
    }

    pub(super) fn send(&self, command: Command) {
        for thread in &self.threads {
            // Sending fails only if the thread has ended, in which case it has already reported
            // why.
            let _ = thread.commands.send(command);
            let _ = thread.waker.wake();
        }
    }

    pub(super) fn totals(&self) -> Totals {
        Totals::sum(self.threads.iter().map(|thread| &*thread.counters))
    }

    /// Stops the threads and returns their results. `is_complete` means that all deliveries had
    /// time to arrive, so missing ones count as lost. The threads' last reports remain in
    /// [`reports`](Self::reports).
    pub(super) fn stop_and_collect(&mut self, is_complete: bool) -> Vec<ThreadResult> {
        self.is_complete.store(is_complete, Relaxed);
        self.stop_and_join()
            .into_iter()
            .filter_map(propagate_panic)
            .collect()
    }

    fn stop_and_join(&mut self) -> Vec<thread::Result<Option<ThreadResult>>> {
        self.stop.store(true, Relaxed);
        self.send(Command::End);
        let handles = self.threads.iter_mut();
        let handles = handles.filter_map(|thread| thread.handle.take());
        handles.map(JoinHandle::join).collect()
    }
}

/// Propagates a thread's panic, because results that lack one thread would be wrong.
fn propagate_panic(result: thread::Result<Option<ThreadResult>>) -> Option<ThreadResult> {
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

impl Drop for LoadThreads {
    fn drop(&mut self) {
        self.stop_and_join();
    }
}

/// Six random letters for the subjects of a run, so that simultaneous runs on one server have
/// different subjects.
pub(crate) fn random_tag() -> String {
    // The loads of a combined scenario get their tags at the same time, in one process.
    static CALLS: AtomicU64 = AtomicU64::new(0);
    let call = CALLS.fetch_add(1, Relaxed);

    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
    let time_bits = now.map_or(0, |now| u64::from(now.subsec_nanos()) ^ now.as_secs() << 30);
    tag_from_seed(time_bits ^ u64::from(std::process::id()) << 40 ^ call << 32)
}

/// Derives a six-letter tag from the seed.
pub(super) fn tag_from_seed(seed: u64) -> String {
    let mut rng = Rng::new(seed);
    let letter = |_| char::from(b'a' + u8::try_from(rng.below(26)).unwrap_or(0));
    (0..6).map(letter).collect()
}
