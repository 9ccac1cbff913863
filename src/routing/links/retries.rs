//! The retry state of dials to a hub or another cluster. *Control path.*

use super::link::Link;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::ClientNumber;
use trunkline_base::log::Level;

/// Minimum interval between log lines that repeat the same failure.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of distinct reasons logged per interval.
const LOGGED_REASONS_MAX: usize = 4;
/// A link that closes sooner than this counts as a failed dial.
const STABLE_AFTER: Duration = Duration::from_secs(10);
/// Maximum length of a failure reason, which may have been written by another server.
const REASON_CHARS_MAX: usize = 400;

/// The dial status of a leaf node remote or another cluster, for monitoring.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DialStatus {
    /// The local account of a remote, or the name of the cluster.
    pub name: String,
    /// As `host:port`, the configured ones first.
    pub urls: Vec<String>,
    /// `false` if it was discovered through another server.
    pub is_configured: bool,
    pub is_disabled: bool,
    /// The number of the outbound link, while it is up.
    pub link: Option<ClientNumber>,
    /// The number of inbound links from the other cluster.
    pub inbound: usize,
    /// The number of failed dials since the last link.
    pub attempts: u32,
    /// Why the last dial failed or the last link closed. `None` while the link is up.
    pub last_error: Option<String>,
    /// When the next dial is due. `None` while the link is up, during a dial, and if no dial is
    /// planned.
    pub next_dial_at: Option<MonoTime>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Phase {
    Idle,
    Due(MonoTime),
    /// In flight, with the dial's number.
    Dialling(u64),
    Up {
        link: Link,
        since: MonoTime,
    },
}

#[derive(Debug)]
pub(super) struct Retries {
    pub(super) phase: Phase,
    pub(super) attempts: u32,
    /// The last backoff between two dials. Zero after a stable link.
    pub(super) backoff: Duration,
    dial_not_before: MonoTime,
    last_error: Option<String>,
    logged_at: Option<MonoTime>,
    /// The reasons logged since `logged_at`.
    logged_reasons: Vec<String>,
}

/// A failure reason as it is stored and shown: without control characters, and of limited length.
pub(super) fn printable_reason(reason: &str) -> String {
    let printable = reason.chars().filter(|ch| !ch.is_control());
    printable.take(REASON_CHARS_MAX).collect()
}

impl Retries {
    pub(super) fn new(phase: Phase) -> Retries {
        Retries {
            phase,
            attempts: 0,
            backoff: Duration::ZERO,
            dial_not_before: MonoTime::ZERO,
            last_error: None,
            logged_at: None,
            logged_reasons: Vec::new(),
        }
    }

    pub(super) fn due_at(&self) -> Option<MonoTime> {
        match self.phase {
            Phase::Due(at) => Some(at),
            _ => None,
        }
    }

    pub(super) fn link(&self) -> Option<Link> {
        match self.phase {
            Phase::Up { link, .. } => Some(link),
            _ => None,
        }
    }

    pub(super) fn has_link(&self, number: ClientNumber) -> bool {
        self.link().is_some_and(|link| link.number == number)
    }

    pub(super) fn mark_up(&mut self, link: Link, now: MonoTime) {
        self.phase = Phase::Up { link, since: now };
        self.attempts = 0;
        self.last_error = None;
        self.logged_at = None;
    }

    /// Records why there is no link, and prevents dialling for `wait`.
    pub(super) fn mark_rejected(&mut self, reason: &str, wait: Duration, now: MonoTime) {
        self.last_error = Some(printable_reason(reason));
        self.dial_not_before = now.after(wait);
    }

    /// Counts a failed dial. Returns the level and the reason for the log. A repeated reason is
    /// logged at debug level, unless the other server imposed a `wait`.
    pub(super) fn mark_failed(
        &mut self,
        reason: &str,
        wait: Duration,
        now: MonoTime,
    ) -> (Level, String) {
        self.mark_rejected(reason, wait, now);
        self.attempts = self.attempts.saturating_add(1);
        let reason = self.last_error.clone().unwrap_or_default();

        if self
            .logged_at
            .is_none_or(|at| now.since(at) >= LOG_INTERVAL)
        {
            self.logged_at = Some(now);
            self.logged_reasons.clear();
        }

        let is_new_reason = self.logged_reasons.len() < LOGGED_REASONS_MAX
            && !self.logged_reasons.contains(&reason);
        if is_new_reason {
            self.logged_reasons.push(reason.clone());
        } else if wait.is_zero() {
            return (Level::Debug, reason);
        }
        (Level::Error, reason)
    }

    /// Records that the link closed. The caller must follow up with [`Retries::schedule`].
    pub(super) fn mark_ended(&mut self, was_silent: bool, now: MonoTime) {
        if matches!(self.phase, Phase::Up { since, .. } if now.since(since) >= STABLE_AFTER) {
            self.backoff = Duration::ZERO;
        }

        let reason = if was_silent {
            "the other server has stopped responding"
        } else {
            "the connection was closed"
        };
        self.last_error.get_or_insert_with(|| reason.to_owned());
    }

    pub(super) fn schedule(&mut self, delay: Duration, now: MonoTime) {
        self.phase = Phase::Due(now.after(delay).max(self.dial_not_before));
    }

    /// Makes a scheduled dial due now, after a change that may let it succeed.
    pub(super) fn retry_now(&mut self, now: MonoTime) {
        if self.due_at().is_some() {
            self.phase = Phase::Due(now);
            self.logged_at = None;
        }
    }

    pub(super) fn status(&self) -> DialStatus {
        DialStatus {
            link: self.link().map(|link| link.number),
            attempts: self.attempts,
            last_error: self.last_error.clone(),
            next_dial_at: self.due_at(),
            ..DialStatus::default()
        }
    }
}
