//! Applies the changed files of `tls` blocks with `watch_files`. *Control path*, on the main
//! thread.
//!
//! Invariants
//! - The configuration file is not read, so the options remain those of the last reload.
//! - A block adopts all of its files or none. A faulty block does not hold up the others.
//! - This module does no file I/O, which may hang. The threads of `watchers` do that.
//! - New certificates are distributed to the shards like a reload, so they wait while one is in
//!   progress.
//!
//! An invalid file is logged once, and the block is read again when one of its files changes. An
//! expired certificate is accepted with a warning, as at startup.

use super::watchers::FileEvent;
use super::{Broker, listening};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::log::Level;

const KEEPING_OLD_FILES: &str = "the old ones stay in use";

impl Broker<'_> {
    /// The time until [`Broker::advance_certificates`] is next due.
    pub(super) fn certificates_due_in(&self) -> Option<Duration> {
        let at = self.running.watchers.deadline()?;
        self.reloading.is_none().then(|| at.since(self.clock.now()))
    }

    /// If a round of polls is due, applies the files that have changed, and requests the next
    /// polls.
    pub(super) fn advance_certificates(&mut self) {
        if self.certificates_due_in() != Some(Duration::ZERO) {
            return;
        }

        let now = self.clock.now();
        let running = &mut self.running;
        let mut lines = Vec::new();
        let mut is_renewed = false;

        // Deduplicate log lines, because several blocks may name the same files.
        let mut add_line = |level: Level, text: String| {
            let line = (level, text);
            if !lines.contains(&line) {
                lines.push(line);
            }
        };

        for (files, event) in running.watchers.run_round(now, &running.settings.options) {
            match event {
                FileEvent::Read(read_result) => {
                    for text in read_result.warnings {
                        add_line(Level::Warn, text);
                    }
                    match read_result.outcome {
                        Ok(renewed) => {
                            is_renewed = true;
                            running.tls_blocks.merge(*renewed);
                            add_line(Level::Info, format!("Reloaded certificate files: {files}"));
                        }
                        Err(reason) => add_line(
                            Level::Error,
                            format!(
                                "Failed to reload certificate files, {KEEPING_OLD_FILES}: {reason}"
                            ),
                        ),
                    }
                }
                FileEvent::Stalled => add_line(
                    Level::Warn,
                    format!("Reading certificate files timed out, {KEEPING_OLD_FILES}: {files}"),
                ),
                FileEvent::Recovered => add_line(
                    Level::Info,
                    format!("Certificate files are readable again: {files}"),
                ),
                FileEvent::NoThread(reason) => add_line(
                    Level::Error,
                    format!("Could not start a thread to watch {files}: {reason}"),
                ),
            }
        }

        if is_renewed {
            self.distribute_certificates();
        }
        for (level, text) in lines {
            self.log(level, text);
        }
    }

    /// Distributes the certificates to all threads that perform handshakes.
    fn distribute_certificates(&mut self) {
        let blocks = self.running.tls_blocks.clone();
        let settings = Arc::clone(&self.running.settings);
        self.running.listener_policies = listening::policies(&settings.options, &blocks);
        self.running.certificate_expiries = blocks.expiries();
        self.running.monitor_tls.clone_from(&blocks.clients);
        self.peers.tls = blocks.peers.clone();

        if let Some(http) = &self.http {
            http.reload(self.running.listener_policies.clone());
        }
        if let Some(peering) = &self.peers.peering {
            peering.renew_certificates(blocks.peers.clone());
        }
        self.update_monitor();

        // With no account changes, this makes a copy of the settings that affects no session.
        match settings.with_accounts(&[], &[]) {
            Ok(unchanged) => {
                let next = unchanged.with_revocations(blocks.revocations());
                self.distribute_settings(next, Vec::new());
            }
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }
}
