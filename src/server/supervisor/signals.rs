//! Handles signals from the start of the process on. *Start-up; then a thread of its own.*
//!
//! - No signal is lost. HUP and USR1 during the start wait in the inbox, and the main thread
//!   handles them when the start is over.
//! - Until clients are let in, TERM, INT and USR2 end the process at once. The start may wait long
//!   for a configuration file, a name server or the store, which survives an end at any time.
//! - Signals that do not end a Go program do not end the broker: SIGIO and similar ones are
//!   ignored.
//! - QUIT and ABRT end it at once, also as the first process of a container.
#![allow(clippy::disallowed_types, reason = "no shard takes this lock")]

use super::main_loop::signal_text;
use super::{ENTERING_LAME_DUCK, Message};
use nix::sys::signal::{SigSet, SigmaskHow};
use signal_hook::consts::{
    SIGABRT, SIGALRM, SIGHUP, SIGINT, SIGIO, SIGPROF, SIGQUIT, SIGTERM, SIGUSR1, SIGUSR2,
    SIGVTALRM, SIGXCPU, SIGXFSZ,
};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;
use std::io;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;
use trunkline_runtime::unix_listener::SocketFile;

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
    pub(super) start: Arc<Start>,
}

/// The state of the start, for the signals' thread.
#[derive(Debug, Default)]
pub(super) struct Start(Mutex<StartState>);

#[derive(Debug, Default)]
struct StartState {
    logger: Option<Logger>,
    /// USR2 has come before there was a log.
    wants_lame_duck: bool,
    /// Files that an early end removes.
    files: Vec<Weak<SocketFile>>,
    is_over: bool,
}

impl Inbox {
    /// Starts to catch signals.
    ///
    /// # Errors
    /// When the process is out of descriptors or threads.
    pub fn open() -> io::Result<Inbox> {
        // The kernel gives process 1 no signal that it does not catch. The code is nats-server's.
        if std::process::id() == 1 {
            for signal in [SIGQUIT, SIGABRT] {
                register_conditional_shutdown(signal, 2, Arc::new(true.into()))?;
            }
        }
        let (sender, messages) = channel();
        let start = Arc::new(Start::default());
        let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
        let caught = HEEDED.into_iter().chain(HARMLESS).chain(real_time);
        let mut signals = held_back(|| Signals::new(caught))?;
        let to = sender.clone();
        let at = Arc::clone(&start);
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                for signal in signals.forever() {
                    if !HEEDED.contains(&signal) {
                        continue;
                    }
                    at.lock().end_early(signal);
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
        let mut start = self.start.lock();
        start.logger = Some(logger.clone());
        if start.wants_lame_duck {
            start.end_early(SIGUSR2);
        }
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
    fn lock(&self) -> MutexGuard<'_, StartState> {
        // A panic ends the process.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `open` while signals wait. An early end removes the file that it returns.
    pub(super) fn open_socket<S>(
        &self,
        open: impl FnOnce() -> io::Result<(S, SocketFile)>,
    ) -> io::Result<(S, Arc<SocketFile>)> {
        let mut state = self.lock();
        let (socket, file) = open()?;
        let file = Arc::new(file);
        state.files.push(Arc::downgrade(&file));
        Ok((socket, file))
    }

    /// From now on all signals go to the main thread, which takes leave of clients and servers.
    pub(super) fn finish(&self) {
        self.lock().is_over = true;
    }
}

impl StartState {
    /// Ends the process if the signal asks for it and the start is not over. Lame duck mode has no
    /// clients to wait for then.
    fn end_early(&mut self, signal: i32) {
        if self.is_over || !matches!(signal, SIGINT | SIGTERM | SIGUSR2) {
            return;
        }
        if signal == SIGUSR2 && self.logger.is_none() {
            self.wants_lame_duck = true;
            return;
        }
        for file in self.files.iter().filter_map(Weak::upgrade) {
            file.remove();
        }
        if let Some(logger) = &self.logger {
            let info = |text: &str| logger.log(Record::new(Level::Info, text.to_owned()));
            info(&format!("Trapped {:?} signal", signal_text(signal)));
            if signal == SIGUSR2 {
                info(ENTERING_LAME_DUCK);
            }
            info("Server Exiting..");
            logger.flush_and_stop();
        }
        std::process::exit(0);
    }
}
