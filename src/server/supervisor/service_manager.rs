//! Reports the broker's state to a service manager with systemd's `sd_notify` protocol: making
//! progress, ready, reloading, alive, stopping.
//!
//! *Control path.* Does nothing if `NOTIFY_SOCKET` is empty or unset. A failed report is only
//! logged.
//!
//! Progress during startup or the final sync extends the timeout by `STALL_TIMEOUT`, and at startup
//! also counts as a keep-alive. A hung startup is thus still terminated. `TimeoutStartSec=` needs
//! raising only if one step takes longer, such as the file system sync after the streams are read.

use super::watchdog::Ticker;
use sd_notify::NotifyState;
use std::ffi::OsString;
use std::io;
use std::os::linux::net::SocketAddrExt;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::net::{SocketAddr, UnixDatagram};
use std::time::Duration;
use trunkline_base::log::{Level, Record};
use trunkline_os::logger::Logger;
use trunkline_os::progress;

/// How long lame duck mode may overrun its duration before the service manager gives up.
const LAME_DUCK_GRACE: Duration = Duration::from_secs(30);

/// How long startup or shutdown may go without progress. This is systemd's default timeout for a
/// whole start.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

/// How often progress is reported.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(500);

/// Send timeout, in case the service manager does not read.
const SEND_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends reports to the service manager, if there is one.
#[derive(Debug)]
pub(super) struct ServiceManager<'a> {
    logger: &'a Logger,
}

impl<'a> ServiceManager<'a> {
    pub(super) fn new(logger: &'a Logger) -> Self {
        ServiceManager { logger }
    }

    /// The interval at which to send watchdog keep-alives, if the service manager wants them.
    pub(super) fn watchdog_interval() -> Option<Duration> {
        socket_name()?;
        // Half the timeout, as systemd's manual recommends.
        let half_timeout = sd_notify::watchdog_enabled()? / 2;
        (!half_timeout.is_zero()).then_some(half_timeout)
    }

    /// Starts a thread that requests a timeout extension whenever there was [`progress`]. It runs
    /// until the returned ticker is dropped.
    ///
    /// # Errors
    /// If the thread cannot be spawned.
    pub(super) fn report_progress() -> io::Result<Option<Ticker>> {
        if socket_name().is_none() {
            return Ok(None);
        }

        let watchdog = Self::watchdog_interval();
        let interval = watchdog.map_or(PROGRESS_INTERVAL, |interval| {
            interval.min(PROGRESS_INTERVAL)
        });

        let mut observer = progress::Observer::from_now();
        let report = move || {
            // Errors are ignored here. They are logged once, by the report that ends startup or
            // begins shutdown.
            if observer.take_progress() {
                // Some managers run the watchdog during startup. Send the keep-alive first and
                // separately, because in systemd a keep-alive cancels any earlier extension of the
                // watchdog timeout.
                if watchdog.is_some() {
                    let _ = send(&[NotifyState::Watchdog]);
                }
                let _ = send(&[NotifyState::Custom(&extend_timeout(STALL_TIMEOUT))]);
            }
            true
        };
        Ticker::start(interval, report).map(Some)
    }

    pub(super) fn ready(&self) {
        self.report(&[NotifyState::Ready, NotifyState::Status("Running")]);
    }

    pub(super) fn reloading(&self) {
        // The timestamp lets the service manager match this report with its request.
        match NotifyState::monotonic_usec_now() {
            Ok(now) => self.report(&[NotifyState::Reloading, now]),
            Err(_) => self.report(&[NotifyState::Reloading]),
        }
    }

    /// Reports that a reload was rejected, and that the old configuration stays in effect.
    pub(super) fn reload_rejected(&self) {
        let status = "Running; the last reload was rejected, see the log";
        self.report(&[NotifyState::Ready, NotifyState::Status(status)]);
    }

    pub(super) fn send_keep_alive(&self) {
        self.report(&[NotifyState::Watchdog]);
    }

    /// Reports that clients are being disconnected over `duration`.
    pub(super) fn lame_duck(&self, duration: Duration) {
        self.report(&[
            NotifyState::Stopping,
            NotifyState::Status("Lame duck mode: disconnecting clients"),
            NotifyState::Custom(&extend_timeout(duration.saturating_add(LAME_DUCK_GRACE))),
        ]);
    }

    pub(super) fn stopping(&self) {
        self.report(&[
            NotifyState::Stopping,
            NotifyState::Status("Stopping"),
            NotifyState::Custom(&extend_timeout(STALL_TIMEOUT)),
        ]);
    }

    fn report(&self, states: &[NotifyState<'_>]) {
        if let Err(error) = send(states) {
            let text = format!("Could not inform the service manager: {error}");
            self.logger.log(Record::new(Level::Warn, text));
        }
    }
}

/// Formats a request to extend the timeout until `time` from now. The `sd_notify` crate's own
/// variant is limited to about an hour.
fn extend_timeout(time: Duration) -> String {
    let microseconds = u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
    format!("EXTEND_TIMEOUT_USEC={microseconds}")
}

fn socket_name() -> Option<OsString> {
    std::env::var_os("NOTIFY_SOCKET").filter(|name| !name.is_empty())
}

/// Sends one datagram. The `sd_notify` crate's own function mistakes an abstract name (`@name`) for
/// a path.
fn send(states: &[NotifyState<'_>]) -> io::Result<()> {
    let Some(name) = socket_name() else {
        return Ok(());
    };
    let address = match name.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(&name)?,
    };

    let text: String = states.iter().map(|state| format!("{state}\n")).collect();
    let socket = UnixDatagram::unbound()?;
    socket.set_write_timeout(Some(SEND_TIMEOUT))?;
    loop {
        match socket.send_to_addr(text.as_bytes(), &address) {
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            sent => return sent.map(drop),
        }
    }
}
