//! The threads that poll the files of `tls` blocks with `watch_files`, and read those that have
//! changed. *Control path.* The main thread triggers them once per second (a *round*), and never
//! waits for them.
//!
//! Invariants
//! - Each block has one thread with at most one poll outstanding. Files that hang therefore hold up
//!   no other block, and neither threads nor polls pile up.
//! - A reload replaces all watchers, so files read before it never replace newer ones.
//! - Without a watched block nothing is ever due, so the main thread does not wake up.
//!
//! A reload, in contrast, reads the files of all blocks on the main thread. While a file hangs, a
//! reload therefore blocks too, and renewals and signals wait for it.

use super::file_watch::WatchedBlock;
use super::listening::TlsBlocks;
use std::cell::RefCell;
use std::io;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_configuration::config::{Options, Tls};

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// After this many rounds without a response, the files are reported as stalled.
const MAX_SILENT_ROUNDS: u32 = 5;

/// All watchers. Dropping them ends their threads, once any blocked file access returns.
#[derive(Debug)]
pub(super) struct Watchers {
    watchers: Vec<Watcher>,
    next_round_at: MonoTime,
}

#[derive(Debug)]
struct Watcher {
    block: WatchedBlock,
    /// Started in the first round.
    thread: Option<WatcherThread>,
    /// Rounds since the thread last responded.
    silent_rounds: u32,
}

#[derive(Debug)]
struct WatcherThread {
    poll_tx: Sender<()>,
    /// One response per poll: `None` if there is nothing new.
    results: Receiver<Option<ReadResult>>,
}

/// The outcome of reading the changed files of a block.
#[derive(Debug)]
pub(super) struct ReadResult {
    /// The loaded blocks, of which only the watched one is set, or why it could not be loaded.
    pub(super) outcome: Result<Box<TlsBlocks>, String>,
    pub(super) warnings: Vec<String>,
}

/// An event of a watched `tls` block: its files were read, have stalled, or have recovered.
pub(super) enum FileEvent {
    Read(ReadResult),
    Stalled,
    Recovered,
    NoThread(io::Error),
}

impl Watchers {
    pub(super) fn new(blocks: &[WatchedBlock]) -> Watchers {
        let watchers = blocks.iter().map(|block| Watcher {
            block: block.clone(),
            thread: None,
            silent_rounds: 0,
        });
        Watchers {
            watchers: watchers.collect(),
            next_round_at: MonoTime::default(),
        }
    }

    /// When [`Watchers::run_round`] is next due.
    pub(super) fn deadline(&self) -> Option<MonoTime> {
        (!self.watchers.is_empty()).then_some(self.next_round_at)
    }

    /// Collects the responses that have arrived, and requests the next polls. Each event is paired
    /// with the names of its block's files.
    pub(super) fn run_round(
        &mut self,
        now: MonoTime,
        options: &Arc<Options>,
    ) -> Vec<(String, FileEvent)> {
        self.next_round_at = now.after(POLL_INTERVAL);

        let mut events = Vec::new();
        for watcher in &mut self.watchers {
            for event in watcher.run_round(options) {
                let files = watcher.block.tls.files();
                let files: Vec<_> = files.map(|path| path.display().to_string()).collect();
                events.push((files.join(", "), event));
            }
        }
        events
    }
}

impl Watcher {
    fn run_round(&mut self, options: &Arc<Options>) -> Vec<FileEvent> {
        let mut events = Vec::new();
        let Some(thread) = &self.thread else {
            match WatcherThread::start(self.block.clone(), Arc::clone(options)) {
                Ok(thread) => {
                    self.thread = Some(thread);
                    self.silent_rounds = 0;
                }
                // Each round retries the spawn. `silent_rounds` doubles as a flag here, so that
                // only the first failure is reported.
                Err(error) if self.silent_rounds == 0 => {
                    self.silent_rounds = 1;
                    events.push(FileEvent::NoThread(error));
                }
                Err(_) => {}
            }
            return events;
        };

        if let Ok(result) = thread.results.try_recv() {
            if std::mem::take(&mut self.silent_rounds) >= MAX_SILENT_ROUNDS {
                events.push(FileEvent::Recovered);
            }
            events.extend(result.map(FileEvent::Read));
            // Sending cannot fail, because the thread runs as long as this sender exists.
            let _ = thread.poll_tx.send(());
        } else {
            self.silent_rounds = self.silent_rounds.saturating_add(1);
            if self.silent_rounds == MAX_SILENT_ROUNDS {
                events.push(FileEvent::Stalled);
            }
        }
        events
    }
}

impl WatcherThread {
    /// Spawns the thread, which does its first poll immediately.
    fn start(mut block: WatchedBlock, options: Arc<Options>) -> io::Result<WatcherThread> {
        let (poll_tx, poll_rx) = channel();
        let (result_tx, results) = channel();
        let builder = std::thread::Builder::new().name("tls-files".to_owned());
        builder.spawn(move || {
            while result_tx.send(read_changed(&mut block, &options)).is_ok()
                && poll_rx.recv().is_ok()
            {}
        })?;
        Ok(WatcherThread { poll_tx, results })
    }
}

/// Reads a block's files if they have changed. Returns `None` if they have not, or if they changed
/// again during the read, which may have mixed old and new files.
fn read_changed(block: &mut WatchedBlock, options: &Options) -> Option<ReadResult> {
    if !block.poll() {
        return None;
    }

    let mut reloaded = Box::<TlsBlocks>::default();
    let warnings = RefCell::new(Vec::new());
    let should_load = |tls: &Tls| *tls == block.tls;
    let warn = |text: String| warnings.borrow_mut().push(text);
    let outcome = reloaded.load_selected(options, &should_load, &warn);

    (!block.has_changed_again()).then(|| ReadResult {
        outcome: outcome.map(|()| reloaded),
        warnings: warnings.into_inner(),
    })
}
