//! Per-account state that all steps share: the two sides (the old and the new servers), the user's
//! options, and the acks that workers were seen to send.

use super::runs::LocalRun;
use crate::arguments::{MigrationOptions, Selection};
use crate::client::{Connection, ConsumerInfo, Delivery};
use crate::copy::{Acks, Sides, StreamAcks, Verified};
use crate::failure::{Failure, Result};
use crate::report::Report;
use crate::tasks::{race, wall_nanos};
use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;
use tokio::time::sleep;
use trunkline_api::json::Time;

pub(super) struct Migration {
    pub(super) sides: Sides,
    pub(super) options: Rc<MigrationOptions>,
    pub(super) selection: Selection,
    pub(super) report: Report,
    pub(super) moving_streams: Rc<MovingStreams>,
    pub(super) acks: Rc<RefCell<Acks>>,
    /// Per stream: how far this run, or an earlier one, has verified the copy.
    pub(super) verified: RefCell<BTreeMap<String, Verified>>,
    pub(super) run: LocalRun,
    /// Acks use a dedicated connection, so that a flood of them does not delay copying.
    ack_listener: tokio::sync::Mutex<Option<crate::client::Subscription>>,
    are_acks_denied: Cell<bool>,
}

/// The streams that this run migrates in any account, identified by name and creation time.
pub(super) type MovingStreams = RefCell<BTreeSet<(String, Time)>>;

/// Records whether a signal has arrived. The first SIGINT, SIGTERM or SIGHUP stops a step
/// gracefully. A second SIGINT or SIGTERM kills the process.
pub(super) struct Interruption(Arc<AtomicBool>);

impl Migration {
    pub(super) fn new(
        sides: Sides,
        options: Rc<MigrationOptions>,
        selection: Selection,
        report: Report,
        moving_streams: Rc<MovingStreams>,
    ) -> Migration {
        Migration {
            sides,
            options,
            selection,
            report,
            moving_streams,
            verified: RefCell::default(),
            run: LocalRun::default(),
            acks: Rc::default(),
            ack_listener: tokio::sync::Mutex::default(),
            are_acks_denied: Cell::new(false),
        }
    }

    /// Subscribes to the old side's acks if necessary, and processes those in flight. A failure
    /// loses no message, so it is only a warning. Returns whether acks are being observed.
    pub(super) async fn flush_acks(&self) -> bool {
        let flushed = async {
            let connection = self.ack_connection().await?;
            connection.flush().await?;
            match connection.server_error.take() {
                server_error if server_error.is_empty() => Ok(()),
                server_error => Err(Failure::permanent(server_error)),
            }
        };
        let Err(failure) = flushed.await else {
            return !self.are_acks_denied.get();
        };

        if !failure.is_transient {
            self.are_acks_denied.set(true);
        }
        let text = "acks cannot be observed, so processed messages may be delivered twice";
        self.report.warn(failure.context(text));
        false
    }

    /// Returns a copy of the acks seen so far for `stream`.
    pub(super) fn acks_of(&self, stream: &str) -> StreamAcks {
        self.acks.borrow().get(stream).cloned().unwrap_or_default()
    }

    /// See [`Acks::prune`].
    pub(super) fn prune_acks(&self, stream: &str, consumers: &[ConsumerInfo]) {
        let mut acks = self.acks.borrow_mut();
        acks.prune(stream, consumers, wall_nanos());
    }

    /// Awaits `step`, and prefixes its failure with this account.
    pub(super) async fn in_account<T>(&self, step: impl Future<Output = Result<T>>) -> Result<T> {
        let result = step.await;
        result.map_err(|failure| self.report.with_account(failure))
    }

    /// The position of this migration in `accounts`.
    pub(super) fn index_in(&self, accounts: &[Migration]) -> usize {
        let index = accounts.iter().position(|other| std::ptr::eq(other, self));
        index.expect("the migration is one of `accounts`")
    }

    async fn ack_connection(&self) -> Result<Rc<Connection>> {
        let mut listener = self.ack_listener.lock().await;
        if let Some(subscription) = &*listener
            && subscription.connection.check_open().is_ok()
        {
            return Ok(Rc::clone(&subscription.connection));
        }

        let connection = self.sides.old.new_connection().await?;
        let acks = Rc::clone(&self.acks);
        let on_ack = move |_: &Connection, ack: &Delivery<'_>| {
            acks.borrow_mut()
                .record(ack.subject, ack.payload, wall_nanos);
        };
        *listener = Some(connection.subscribe("$JS.ACK.>", None, on_ack));
        Ok(connection)
    }
}

impl Interruption {
    pub(super) fn listen() -> Result<Interruption> {
        let is_signalled = Arc::default();
        for signal in [SIGINT, SIGTERM] {
            signal_hook::flag::register_conditional_default(signal, Arc::clone(&is_signalled))?;
            signal_hook::flag::register(signal, Arc::clone(&is_signalled))?;
        }
        if !ignores_hangups() {
            signal_hook::flag::register(SIGHUP, Arc::clone(&is_signalled))?;
        }
        Ok(Interruption(is_signalled))
    }

    pub(super) fn check(&self) -> Result<()> {
        if self.0.load(Relaxed) {
            Err(Failure::permanent("interrupted"))
        } else {
            Ok(())
        }
    }

    /// Runs a cancel-safe step until a signal arrives. Returns `None` if the step was cancelled.
    pub(super) async fn run_until_signal<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let signal = async {
            while self.check().is_ok() {
                sleep(Duration::from_millis(50)).await;
            }
            None
        };
        race(async { Some(step.await) }, signal).await
    }
}

/// Whether SIGHUP is ignored, as it is under `nohup`.
fn ignores_hangups() -> bool {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|hex| u64::from_str_radix(hex.trim(), 16).ok());
    // Bit 0 of the mask stands for signal 1.
    mask.is_some_and(|mask| mask & 1 << (SIGHUP - 1) != 0)
}
