//! Handles signals from the start of the process on. *Start-up; then a thread of its own.*
//!
//! - No signal is lost. One that arrives during the start waits in the inbox, and the main thread
//!   handles it when the start is over.
//! - Until there is something to clean up, TERM and INT end the process at once. The start may wait
//!   long for a configuration file or a name server.
//! - Signals that do not end a Go program do not end the broker: SIGIO and similar ones are
//!   ignored.

use super::{Message, signal_text};
use crate::logger::Logger;
use nix::sys::signal::{SigSet, SigmaskHow};
use signal_hook::consts::{
    SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGTERM, SIGUSR1, SIGUSR2, SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use signal_hook::iterator::Signals;
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, OnceLock};
use trunkline_configuration::base::log::{Level, Record};

/// Signals that the main thread handles.
const HEEDED: [i32; 5] = [SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2];
/// Signals that end a process by default. Go's runtime ignores them.
const HARMLESS: [i32; 7] = [
    SIGALRM,
    SIGIO,
    SIGPROF,
    SIGVTALRM,
    SIGXCPU,
    SIGXFSZ,
    libc::SIGPWR,
];

/// The main thread's messages, and a sender for them.
#[derive(Debug)]
pub struct Inbox {
    pub(super) messages: Receiver<Message>,
    pub(super) sender: Sender<Message>,
    start: Arc<Start>,
}

/// The progress of the start, for the signals' thread.
#[derive(Debug, Default)]
struct Start {
    logger: OnceLock<Logger>,
    has_something_to_clean_up: AtomicBool,
}

impl Inbox {
    /// Starts to catch signals.
    ///
    /// # Errors
    /// When the process is out of descriptors or threads.
    pub fn open() -> io::Result<Inbox> {
        let (sender, messages) = channel();
        let start = Arc::new(Start::default());
        let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
        let caught = HEEDED.into_iter().chain(HARMLESS).chain(real_time);
        let mut signals = held_back(|| Signals::new(caught))?;
        let (to, at) = (sender.clone(), Arc::clone(&start));
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                for signal in signals.forever() {
                    if !HEEDED.contains(&signal) {
                        continue;
                    }
                    at.end_early(signal);
                    if to.send(Message::Signal(signal)).is_err() {
                        break;
                    }
                }
            })?;
        Ok(Inbox {
            messages,
            sender,
            start,
        })
    }

    /// Lets the signals' thread log.
    pub(super) fn log_to(&self, logger: &Logger) {
        // This cannot fail: a process starts once.
        let _ = self.start.logger.set(logger.clone());
    }

    /// From now on all signals go to the main thread, which can clean up.
    pub(super) fn keep_all(&self) {
        self.start
            .has_something_to_clean_up
            .store(true, Ordering::Release);
    }
}

/// Runs `register` while signals wait. signal-hook installs its handler shortly before it knows
/// what to do with the signal: one that arrived in between would be lost.
fn held_back(register: impl FnOnce() -> io::Result<Signals>) -> io::Result<Signals> {
    let before = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let signals = register();
    before.thread_set_mask()?;
    signals
}

impl Start {
    /// Ends the process if the signal asks for it and nothing has to be cleaned up.
    fn end_early(&self, signal: i32) {
        let is_end = matches!(signal, SIGINT | SIGTERM);
        if !is_end || self.has_something_to_clean_up.load(Ordering::Acquire) {
            return;
        }
        if let Some(logger) = self.logger.get() {
            let trapped = format!("Trapped {:?} signal", signal_text(signal));
            for text in [trapped.as_str(), "Server Exiting.."] {
                logger.log(Record::new(Level::Info, text.to_owned()));
            }
            logger.flush_and_stop();
        }
        std::process::exit(0);
    }
}
