//! Handles signals from the start of the process. *Set up at startup, and then runs on its own
//! thread.*
//!
//! - No signal is lost. HUP and USR1 received during startup wait in the inbox, and the main thread
//!   handles them afterwards.
//! - Until clients are accepted, TERM, INT and USR2 exit the process immediately. Startup may block
//!   for a long time on a configuration file, a name server or the store. Exiting at once is safe,
//!   because the store is crash-safe.
//! - Signals that do not terminate a Go program do not terminate the broker: SIGIO and the like are
//!   ignored.
//! - QUIT and ABRT terminate it immediately, even as a container's first process.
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
const HANDLED_SIGNALS: [i32; 5] = [SIGINT, SIGTERM, SIGHUP, SIGUSR1, SIGUSR2];
/// Signals that terminate a process by default, but that Go's runtime ignores.
const IGNORED_SIGNALS: [i32; 7] = [
    SIGALRM,
    SIGIO,
    SIGPROF,
    SIGVTALRM,
    SIGXCPU,
    SIGXFSZ,
    libc::SIGPWR,
];

/// The main thread's message queue, and a sender for it.
#[derive(Debug)]
pub struct Inbox {
    pub(super) messages: Receiver<Message>,
    pub(super) sender: Sender<Message>,
    pub(super) startup: Arc<Startup>,
}

/// The state of startup, shared with the signal thread.
#[derive(Debug, Default)]
pub(super) struct Startup(Mutex<StartupState>);

#[derive(Debug, Default)]
struct StartupState {
    logger: Option<Logger>,
    /// USR2 arrived before there was a logger, and is handled once there is one.
    wants_lame_duck: bool,
    /// Socket files to remove on an early exit.
    socket_files: Vec<Weak<SocketFile>>,
    is_finished: bool,
}

impl Inbox {
    /// Starts catching signals, on the server's first further thread.
    ///
    /// # Errors
    /// If the process is out of descriptors or threads.
    pub fn open() -> io::Result<Inbox> {
        super::process::prepare_for_threads();

        // The kernel delivers to PID 1 only the signals that it has handlers for. Exit with code 2,
        // as nats-server does.
        if std::process::id() == 1 {
            for signal in [SIGQUIT, SIGABRT] {
                register_conditional_shutdown(signal, 2, Arc::new(true.into()))?;
            }
        }

        let (sender, messages) = channel();
        let startup = Arc::new(Startup::default());
        let real_time = libc::SIGRTMIN()..=libc::SIGRTMAX();
        let caught = HANDLED_SIGNALS
            .into_iter()
            .chain(IGNORED_SIGNALS)
            .chain(real_time);
        let mut signals = with_signals_blocked(|| Signals::new(caught))?;

        let thread_sender = sender.clone();
        let thread_startup = Arc::clone(&startup);
        std::thread::Builder::new()
            .name("signals".to_owned())
            .spawn(move || {
                for signal in signals.forever() {
                    if !HANDLED_SIGNALS.contains(&signal) {
                        continue;
                    }
                    thread_startup.lock().exit_if_starting(signal);
                    if thread_sender.send(Message::Signal(signal)).is_err() {
                        break;
                    }
                }
            })?;

        Ok(Inbox {
            messages,
            sender,
            startup,
        })
    }

    /// Gives the signal thread a logger.
    pub(super) fn log_to(&self, logger: &Logger) {
        let mut state = self.startup.lock();
        state.logger = Some(logger.clone());
        if state.wants_lame_duck {
            state.exit_if_starting(SIGUSR2);
        }
    }
}

/// Runs `register` with all signals blocked. signal-hook installs its handler shortly before it
/// registers the action, so a signal that arrived in between would be lost.
fn with_signals_blocked(register: impl FnOnce() -> io::Result<Signals>) -> io::Result<Signals> {
    let old_mask = SigSet::all().thread_swap_mask(SigmaskHow::SIG_BLOCK)?;
    let signals = register();
    old_mask.thread_set_mask()?;
    signals
}

impl Startup {
    fn lock(&self) -> MutexGuard<'_, StartupState> {
        // Poisoning can be ignored, because a panic aborts the process.
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Runs `open` while holding off the signal thread, and registers the returned file for removal
    /// on an early exit.
    pub(super) fn open_socket<S>(
        &self,
        open: impl FnOnce() -> io::Result<(S, SocketFile)>,
    ) -> io::Result<(S, Arc<SocketFile>)> {
        let mut state = self.lock();
        let (socket, file) = open()?;
        let file = Arc::new(file);
        state.socket_files.push(Arc::downgrade(&file));
        Ok((socket, file))
    }

    /// Ends startup. From now on, all signals go to the main thread, which shuts down gracefully.
    pub(super) fn finish(&self) {
        self.lock().is_finished = true;
    }
}

impl StartupState {
    /// Exits the process if the signal requests it and startup has not finished. This includes
    /// USR2, because lame duck mode has no clients to wait for yet.
    fn exit_if_starting(&mut self, signal: i32) {
        if self.is_finished || !matches!(signal, SIGINT | SIGTERM | SIGUSR2) {
            return;
        }
        if signal == SIGUSR2 && self.logger.is_none() {
            self.wants_lame_duck = true;
            return;
        }

        for file in self.socket_files.iter().filter_map(Weak::upgrade) {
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
