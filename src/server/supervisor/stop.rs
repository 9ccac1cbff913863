//! Shuts down a running broker: streams hand over leadership and respond to pending requests,
//! connections close, and files are synced. *Control path.* Each step has a timeout, so a hung
//! shard or disk cannot prevent the shutdown.

use super::service_manager::ServiceManager;
use super::watchdog::Watchdog;
use super::{Broker, Message};
use crate::system::StopKind;
use signal_hook::consts::SIGINT;
use std::thread::JoinHandle;
use std::time::Duration;
use trunkline_base::log::Level;
use trunkline_os::progress;
use trunkline_runtime::directive::{Directive, Report};

/// How long the shards may take to close their connections.
const STOP_TIMEOUT: Duration = Duration::from_secs(5);

/// How long the streams may take to respond to their pending requests, before connections are
/// closed.
const STREAMS_STOP_TIMEOUT: Duration = Duration::from_secs(2);

/// How long stream leaders may take to hand over. The shards are polled every
/// `HANDOVER_POLL_INTERVAL`.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(3);
const HANDOVER_POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How long the final sync may go without progress. It is polled every `SYNC_POLL_INTERVAL`.
const SYNC_STALL_TIMEOUT: Duration = Duration::from_secs(30);
const SYNC_POLL_INTERVAL: Duration = Duration::from_millis(2);

impl Broker<'_> {
    pub(super) fn stop(mut self, hands_over_leadership: bool) {
        self.info("Initiating Shutdown...");

        // Disable the watchdog: from here on, only the timeouts below apply.
        self.watchdog = Watchdog::default();
        // Report progress to the service manager. If the reporting thread cannot start, the service
        // manager's own timeout applies.
        let _reports = ServiceManager::report_progress();
        self.service_manager.stopping();

        if self.archive.take().is_some_and(|archive| !archive.stop()) {
            let text = "The archive lacks the last changes until their streams run again";
            self.log(Level::Warn, text);
        }

        if hands_over_leadership {
            if self.running.settings.options.cluster.is_some() {
                self.announce_departure(StopKind::Planned);
            }
            self.hand_over_streams();
        }
        self.stop_streams();
        self.announce_departure(StopKind::Shutdown);

        // Stop the other threads, and then the shards.
        self.services = None;
        self.monitor = None;
        self.peers.peering = None;
        self.http = None;
        self.listeners.remove_files();
        self.send_to_all(|| Directive::StopAccepting);
        self.send_to_all(|| Directive::ShutDown);
        if !self.wait_for_shards() {
            self.log(Level::Warn, "Not all connections could be closed in time");
        } else if !self.wait_for_final_sync() {
            let text = "Not all files of streams are synced: a power failure may lose their data";
            self.log(Level::Warn, text);
        }

        self.remove_ports_file();
        self.info("Server Exiting..");
    }

    /// Transfers the leadership of replicated streams to other servers. Returns once the streams
    /// have responded to all requests that they accepted or that were in flight to them.
    #[allow(clippy::disallowed_methods, reason = "this thread may wait")]
    fn hand_over_streams(&self) {
        if self.running.store.is_none() || self.running.settings.options.cluster.is_none() {
            return;
        }

        let started_at = self.clock.now();
        while self.clock.now().since(started_at) < HANDOVER_TIMEOUT {
            let (sender, unfinished_rx) = std::sync::mpsc::channel();
            self.send_to_all(|| Directive::HandOver(sender.clone()));
            drop(sender);

            let remaining = HANDOVER_TIMEOUT.saturating_sub(self.clock.now().since(started_at));
            // A shard sends only while its handover is unfinished, so an error means that all are
            // done, or that the time is up.
            if unfinished_rx.recv_timeout(remaining).is_err() {
                return;
            }
            std::thread::sleep(HANDOVER_POLL_INTERVAL);
        }
    }

    /// Lets the streams respond to their pending pull requests. Returns once the responses are on
    /// their way to the clients' shards, which can then close the clients.
    fn stop_streams(&self) {
        let (sender, done_rx) = std::sync::mpsc::channel();
        self.send_to_all(|| Directive::StopStreams(sender.clone()));
        drop(sender);
        // Each shard drops its sender when done. A hung shard must not keep the server from
        // stopping.
        let _ = done_rx.recv_timeout(STREAMS_STOP_TIMEOUT);
    }

    /// Returns whether all shards have stopped in time.
    fn wait_for_shards(&self) -> bool {
        let mut running = self.shard_threads.len();
        let started_at = self.clock.now();
        while running > 0 {
            let remaining = STOP_TIMEOUT.saturating_sub(self.clock.now().since(started_at));
            match self.messages.recv_timeout(remaining) {
                Ok(Message::Report(Report::Stopped(_) | Report::Failed(..))) => running -= 1,
                // Ignore other messages while stopping. A client that requested a reload finds out
                // when its request is dropped.
                Ok(_) => {}
                Err(_) => return false,
            }
        }
        true
    }

    /// Waits for the shards' threads, the last of which exits only once all written segments are
    /// synced. Gives up on SIGINT, or if progress stalls. Returns whether the sync completed.
    fn wait_for_final_sync(&self) -> bool {
        if self.running.store.is_none() {
            return true;
        }

        let mut observer = progress::Observer::from_now();
        let mut progress_at = self.clock.now();
        while !self.shard_threads.iter().all(JoinHandle::is_finished) {
            if let Ok(Message::Signal(SIGINT)) = self.messages.recv_timeout(SYNC_POLL_INTERVAL) {
                return false;
            }
            let now = self.clock.now();
            if observer.take_progress() {
                progress_at = now;
            } else if now.since(progress_at) > SYNC_STALL_TIMEOUT {
                return false;
            }
        }
        true
    }
}
