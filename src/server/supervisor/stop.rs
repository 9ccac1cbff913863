//! The end of a running broker: streams hand over and answer, connections close, and files go to
//! the disk. *Control path.* Each step has a time limit, so a shard or a disk that hangs cannot
//! prevent it.

use super::service_manager::ServiceManager;
use super::watchdog::Watchdog;
use super::{Broker, Message};
use crate::system::Departure;
use signal_hook::consts::SIGINT;
use std::thread::JoinHandle;
use std::time::Duration;
use trunkline_base::log::Level;
use trunkline_os::progress;
use trunkline_runtime::directive::{Directive, Report};

/// How long the shards may take to close their connections.
const STOP_WAIT_MAX: Duration = Duration::from_secs(5);

/// How long the streams may take before that.
const STREAMS_WAIT_MAX: Duration = Duration::from_secs(2);

/// How long their leaders may take to hand over, and how often the shards are asked about that.
const HANDOVER_WAIT_MAX: Duration = Duration::from_secs(3);
const HANDOVER_LOOK_EVERY: Duration = Duration::from_millis(10);

/// How long the last sync may go without progress, and how often to look whether it is over.
const SYNC_STALL_MAX: Duration = Duration::from_secs(30);
const SYNC_LOOK_EVERY: Duration = Duration::from_millis(2);

impl Broker<'_> {
    pub(super) fn stop(mut self, hands_over: bool) {
        self.info("Initiating Shutdown...");
        // From here on only the waits below limit the time.
        self.watchdog = Watchdog::default();
        // Without this thread, the service manager's own time limit holds.
        let _reports = ServiceManager::report_progress();
        self.service_manager.stopping();
        if self.archive.take().is_some_and(|archive| !archive.stop()) {
            self.log(
                Level::Warn,
                "The archive lacks the last changes until their streams run again",
            );
        }
        if hands_over {
            if self.running.settings.options.cluster.is_some() {
                self.announce_departure(Departure::Planned);
            }
            self.hand_over_streams();
        }
        self.stop_streams();
        self.announce_departure(Departure::Shutdown);
        self.services = None;
        self.monitor = None;
        self.peers.peering = None;
        self.http = None;
        self.listeners.remove_files();
        self.send_to_all(|| Directive::StopAccepting);
        self.send_to_all(|| Directive::ShutDown);
        if !self.wait_for_shards() {
            self.log(Level::Warn, "Not all connections could be closed in time");
        } else if !self.wait_for_last_sync() {
            let text = "Not all files of streams are synced: a power cut may lose their data";
            self.log(Level::Warn, text);
        }
        if let Some(file) = self.ports_file.take()
            && let Err(error) = file.remove()
        {
            self.log(Level::Error, error.to_string());
        }
        self.info("Server Exiting..");
    }

    /// Lets other servers take the lead of replicated streams. Returns when these have answered
    /// all that they have taken, and all that was on its way to them.
    #[allow(clippy::disallowed_methods, reason = "this thread may wait")]
    fn hand_over_streams(&self) {
        if self.running.store.is_none() || self.running.settings.options.cluster.is_none() {
            return;
        }
        let began = self.clock.now();
        while self.clock.now().since(began) < HANDOVER_WAIT_MAX {
            let (sender, reports) = std::sync::mpsc::channel();
            self.send_to_all(|| Directive::HandOver(sender.clone()));
            drop(sender);
            let left = HANDOVER_WAIT_MAX.saturating_sub(self.clock.now().since(began));
            if reports.recv_timeout(left).is_err() {
                return;
            }
            std::thread::sleep(HANDOVER_LOOK_EVERY);
        }
    }

    /// Lets the streams answer the pull requests that wait. Returns when the answers are on their
    /// way to the shards of the clients, which are closed after this.
    fn stop_streams(&self) {
        let (sender, reports) = std::sync::mpsc::channel();
        self.send_to_all(|| Directive::StopStreams(sender.clone()));
        drop(sender);
        // Each shard drops its sender. One that hangs must not keep the server from stopping.
        let _ = reports.recv_timeout(STREAMS_WAIT_MAX);
    }

    /// Returns whether all shards have stopped in time.
    fn wait_for_shards(&self) -> bool {
        let mut running = self.shards.len();
        let began = self.clock.now();
        while running > 0 {
            let left = STOP_WAIT_MAX.saturating_sub(self.clock.now().since(began));
            match self.messages.recv_timeout(left) {
                Ok(Message::Report(Report::Stopped(_) | Report::Failed(..))) => running -= 1,
                // The broker is stopping already. A client that asks for a reload learns it when
                // its request is dropped.
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        true
    }

    /// The last thread of a shard ends only when all written segments are synced. Waits for that
    /// while it makes progress, or until INT. Returns whether it is over.
    fn wait_for_last_sync(&self) -> bool {
        if self.running.store.is_none() {
            return true;
        }
        let mut observer = progress::Observer::from_now();
        let mut moved_at = self.clock.now();
        while !self.shards.iter().all(JoinHandle::is_finished) {
            if let Ok(Message::Signal(SIGINT)) = self.messages.recv_timeout(SYNC_LOOK_EVERY) {
                return false;
            }
            let now = self.clock.now();
            if observer.take_progress() {
                moved_at = now;
            } else if now.since(moved_at) > SYNC_STALL_MAX {
                return false;
            }
        }
        true
    }
}
