//! Takes up the changed files of `tls` blocks with `watch_files`. *Control path*, on the main
//! thread.
//!
//! Invariants
//! - The configuration file is not read. The options stay those of the last reload.
//! - A block takes all of its files or none. A faulty block holds up no other block.
//! - New certificates take the way of a reload to the shards, so they wait while one is under way.

use super::file_watch::WatchedBlock;
use super::{Broker, listening};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::log::Level;
use trunkline_configuration::config::Tls;

impl Broker<'_> {
    /// How long until [`Broker::advance_certificates`] has something to do.
    pub(super) fn certificates_due_in(&self) -> Option<Duration> {
        let at = self.running.blocks.watch.deadline()?;
        self.reloading.is_none().then(|| at.since(self.clock.now()))
    }

    /// Looks at the watched files if that is due, and takes up those that have changed.
    pub(super) fn advance_certificates(&mut self) {
        if self.certificates_due_in() != Some(Duration::ZERO) {
            return;
        }
        let now = self.clock.now();
        // Several blocks may name the same files.
        let (mut lines, mut is_renewed) = (Vec::new(), false);
        for block in self.running.blocks.watch.look(now) {
            let line = match self.read_again(&block) {
                None => continue,
                Some(Ok(())) => {
                    is_renewed = true;
                    let files = block.tls.files().map(|path| path.display().to_string());
                    let files = files.collect::<Vec<_>>().join(", ");
                    (Level::Info, format!("Reloaded certificate files: {files}"))
                }
                Some(Err(why)) => (
                    Level::Error,
                    format!("Failed to reload certificate files, the old ones stay in use: {why}"),
                ),
            };
            if !lines.contains(&line) {
                lines.push(line);
            }
        }
        if is_renewed {
            self.distribute_certificates();
        }
        for (level, text) in lines {
            self.log(level, text);
        }
    }

    /// Reads the files of one block. `None` if they have changed meanwhile: then they may be a
    /// mixture of old and new ones.
    fn read_again(&mut self, block: &WatchedBlock) -> Option<Result<(), String>> {
        let mut next = self.running.blocks.clone();
        let is_due = |tls: &Tls| *tls == block.tls;
        let warn = |text: String| self.log(Level::Warn, text);
        let outcome = next.read(&self.running.settings.options, &is_due, &warn);
        if block.has_changed_again() {
            return None;
        }
        if outcome.is_ok() {
            self.running.blocks = next;
        }
        Some(outcome)
    }

    /// Gives the certificates to all threads that make handshakes.
    fn distribute_certificates(&mut self) {
        let (blocks, settings) = (
            self.running.blocks.clone(),
            Arc::clone(&self.running.settings),
        );
        self.running.listener_policies = listening::policies(&settings.options, &blocks);
        self.running.certificate_ends = blocks.ends();
        self.running.tls.clone_from(&blocks.clients);
        self.peers.tls = blocks.peers.clone();
        if let Some(http) = &self.http {
            http.reload(self.running.listener_policies.clone());
        }
        if let Some(peering) = &self.peers.peering {
            peering.renew_certificates(blocks.peers.clone());
        }
        self.tell_monitor();
        match settings.with_accounts(&[], &[]) {
            Ok(same) => {
                let next = same.with_revocations(blocks.revocations());
                self.distribute_settings(next, Vec::new());
            }
            Err(error) => self.log(Level::Error, error.to_string()),
        }
    }
}
