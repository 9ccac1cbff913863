//! Reports the broker's state to a service manager: ready, reloading, alive, stopping (systemd's
//! protocol `sd_notify`).
//!
//! *Control path.* Without a service manager (`NOTIFY_SOCKET` is empty or not set) it does nothing.
//! A failed report is a line in the log.

use crate::logger::Logger;
use sd_notify::NotifyState;
use std::time::Duration;
use trunkline_configuration::base::log::{Level, Record};

/// Time that lame duck mode may take beyond its duration before the service manager gives up.
const LAME_DUCK_GRACE: Duration = Duration::from_secs(30);

/// Sends reports to the service manager, if there is one.
#[derive(Debug)]
pub(super) struct ServiceManager<'a> {
    logger: &'a Logger,
}

impl<'a> ServiceManager<'a> {
    pub(super) fn new(logger: &'a Logger) -> Self {
        ServiceManager { logger }
    }

    /// The interval at which it wants signs of life.
    pub(super) fn watchdog_interval() -> Option<Duration> {
        if !is_there() {
            return None;
        }
        // Half the time limit, as its manual recommends.
        let half = sd_notify::watchdog_enabled()? / 2;
        (!half.is_zero()).then_some(half)
    }

    pub(super) fn ready(&self) {
        self.report(&[NotifyState::Ready, NotifyState::Status("Running")]);
    }

    pub(super) fn reloading(&self) {
        // The time lets the service manager match this report with its request.
        match NotifyState::monotonic_usec_now() {
            Ok(now) => self.report(&[NotifyState::Reloading, now]),
            Err(_) => self.report(&[NotifyState::Reloading]),
        }
    }

    /// A reload was refused, and the old configuration stays.
    pub(super) fn reload_refused(&self) {
        let status = "Running; the last reload was refused, see the log";
        self.report(&[NotifyState::Ready, NotifyState::Status(status)]);
    }

    pub(super) fn all_is_well(&self) {
        self.report(&[NotifyState::Watchdog]);
    }

    /// Clients are being closed, which takes `duration`.
    pub(super) fn lame_duck(&self, duration: Duration) {
        let microseconds = duration.saturating_add(LAME_DUCK_GRACE).as_micros();
        let microseconds = u64::try_from(microseconds).unwrap_or(u64::MAX);
        self.report(&[
            NotifyState::Stopping,
            NotifyState::Status("Lame duck mode: clients are sent away"),
            // The crate's own state is limited to an hour.
            NotifyState::Custom(&format!("EXTEND_TIMEOUT_USEC={microseconds}")),
        ]);
    }

    pub(super) fn stopping(&self) {
        self.report(&[NotifyState::Stopping, NotifyState::Status("Stopping")]);
    }

    fn report(&self, states: &[NotifyState<'_>]) {
        if !is_there() {
            return;
        }
        if let Err(error) = sd_notify::notify(states) {
            let text = format!("Could not inform the service manager: {error}");
            self.logger.log(Record::new(Level::Warn, text));
        }
    }
}

fn is_there() -> bool {
    std::env::var_os("NOTIFY_SOCKET").is_some_and(|name| !name.is_empty())
}
