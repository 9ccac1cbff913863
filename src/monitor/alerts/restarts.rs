//! Groups the alerts caused by a planned restart under a single notice. Pure.
//!
//! A restart is planned if the server announced its shutdown. Its alerts stay in the list,
//! downgraded to notices with the cause `restart`. The single notice becomes a warning while
//! streams are offline, because their clients fail whether that was planned or not.
//!
//! ```text
//!  announces its stop           runs with a new ID          SETTLE_TIME
//! ───────────────────▶ stopped ────────────────────▶ back ────────────────▶ over
//!                         │                            │
//!                         │ RETURN_TIMEOUT                │ leaves unannounced
//!                         ▼                            ▼
//!                      missing                      crashed
//! ```
//!
//! Invariant: suppression always expires on its own, and never covers lost work or another missing
//! server.

use super::rules::{Alert, Level};
use crate::events::pluralize;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::MonoTime;
use trunkline_routing::links::Departure;

/// The kind of the notice, and the `cause` of the alerts that it covers.
pub(super) const RESTART: &str = "restart";

/// A stopped server that stays away for longer than this is reported as missing.
const RETURN_TIMEOUT: Duration = Duration::from_secs(300);
/// The time after a server's return for its replicas to catch up, and for the last rejection alerts
/// to clear.
const SETTLE_TIME: Duration = Duration::from_secs(90);
/// Maximum time for links and elections to recover after a stop or a start.
const ELECTION_TIME: Duration = Duration::from_secs(10);
/// Maximum time for which a restart explains rejected clients. Anything longer is an outage.
const REJECTION_TIME_MAX: Duration = Duration::from_secs(30);
const TRACKED_SERVERS_MAX: usize = 256;

/// The servers that have recently announced a shutdown, by name.
#[derive(Debug, Default)]
pub struct Restarts {
    servers: BTreeMap<String, Restart>,
    /// When the first of a series of overlapping restarts began.
    series_started_at: MonoTime,
}

#[derive(Debug)]
struct Restart {
    /// The ID of the process that stopped.
    server_id: String,
    stopped_at: MonoTime,
    /// The time of the first stop, if the server stopped again before it had settled.
    first_stopped_at: MonoTime,
    returned_at: Option<MonoTime>,
}

impl Restart {
    fn changed_at(&self) -> MonoTime {
        self.returned_at.unwrap_or(self.stopped_at)
    }

    fn is_in_progress(&self, now: MonoTime) -> bool {
        match self.returned_at {
            Some(returned_at) => now.since(returned_at) < SETTLE_TIME,
            None => now.since(self.first_stopped_at) < RETURN_TIMEOUT,
        }
    }

    /// Whether this restart explains a client being rejected at `at`.
    fn explains_rejection(&self, at: MonoTime) -> bool {
        let is_after_return = self
            .returned_at
            .is_some_and(|returned_at| at.since(returned_at) >= ELECTION_TIME);
        at >= self.stopped_at && at.since(self.stopped_at) < REJECTION_TIME_MAX && !is_after_return
    }
}

impl Restarts {
    pub fn record_stop(&mut self, name: &str, server_id: &str, now: MonoTime) {
        self.servers.retain(|_, entry| entry.is_in_progress(now));
        if self.servers.is_empty() {
            self.series_started_at = now;
        }
        if self.servers.len() < TRACKED_SERVERS_MAX {
            // Lame duck mode and the shutdown that follows are announced by the same process. The
            // second announcement restarts `RETURN_TIMEOUT`, unless an earlier process of this
            // server has also stopped during this restart.
            let earlier = self.servers.get(name).filter(|entry| {
                entry.server_id != server_id || entry.first_stopped_at < entry.stopped_at
            });
            let restart = Restart {
                server_id: server_id.to_owned(),
                stopped_at: now,
                first_stopped_at: earlier.map_or(now, |entry| entry.first_stopped_at),
                returned_at: None,
            };
            self.servers.insert(name.to_owned(), restart);
        }
    }

    /// Records that a server has sent its statistics. If they carry a new ID, the server is back.
    pub fn record_running(&mut self, name: &str, server_id: &str, now: MonoTime) {
        if let Some(restart) = self.servers.get_mut(name)
            && restart.server_id != server_id
        {
            restart.returned_at.get_or_insert(now);
        }
    }

    /// Records that, according to another server, this server's previous shutdown was planned.
    pub fn record_own_return(&mut self, server_name: &str, now: MonoTime) {
        self.servers
            .entry(server_name.to_owned())
            .or_insert_with(|| Restart {
                server_id: String::new(),
                stopped_at: MonoTime::ZERO,
                first_stopped_at: MonoTime::ZERO,
                returned_at: Some(now),
            });
    }

    /// The servers that have just come back.
    pub fn returned(&self, now: MonoTime) -> Vec<String> {
        let is_back = |entry: &Restart| {
            entry
                .returned_at
                .is_some_and(|at| now.since(at) < ELECTION_TIME)
        };
        let returned = self.servers.iter().filter(|(_, entry)| is_back(entry));
        returned.map(|(name, _)| name.clone()).collect()
    }

    /// Forgets the restart of a server that left again unannounced after its return, because it has
    /// crashed.
    pub(super) fn record_departures(&mut self, departures: &[Departure]) {
        self.servers.retain(|name, restart| {
            let has_crashed = |departure: &Departure| {
                departure.name == *name && departure.id != restart.server_id
            };
            !departures.iter().any(has_crashed)
        });
    }

    /// Downgrades the alerts that planned restarts explain, and adds the notice. `joining` is this
    /// server's name, unless it has seen another server leave. It counts only for `ELECTION_TIME`
    /// after startup. `snapshot_at` is when the streams were sampled, which precedes `now`.
    pub(super) fn suppress(
        &self,
        alerts: &mut Vec<Alert>,
        joining: Option<&str>,
        snapshot_at: MonoTime,
        now: MonoTime,
    ) {
        let in_progress: BTreeMap<&str, _> = self
            .servers
            .iter()
            .filter(|(_, restart)| restart.is_in_progress(now))
            .map(|(name, restart)| (&**name, restart))
            .collect();
        let latest = in_progress
            .iter()
            .max_by_key(|(_, restart)| restart.changed_at());
        let has_just_started = now.since(MonoTime::ZERO) < ELECTION_TIME;

        let text = match (latest, joining) {
            (Some((name, restart)), _) if restart.returned_at.is_none() => {
                format!("is waiting for server {name}, which was stopped on purpose")
            }
            (Some((name, _)), _) => {
                format!("is recovering after a planned restart of server {name}")
            }
            (None, Some(server_name)) if has_just_started => {
                format!("is being joined by server {server_name}, which has just started")
            }
            (None, _) => return,
        };

        let changed_at = latest.map_or(MonoTime::ZERO, |(_, restart)| restart.changed_at());
        let is_joining = has_just_started && joining.is_some();
        let is_planned = |name: &str| is_joining || in_progress.contains_key(name);
        let is_explained = |alert: &&mut Alert| {
            let seen_at = if alert.stream.is_empty() {
                now
            } else {
                snapshot_at
            };
            let is_electing = seen_at.since(changed_at) < ELECTION_TIME;
            match alert.kind {
                "lame_duck" => true,
                "server_missing" | "replica_behind" => is_planned(&alert.server),
                "replica_missing" | "stream_offline" => {
                    !alert.cause.is_empty() && is_planned(&alert.cause)
                }
                "route_down" if !alert.cause.is_empty() => is_planned(&alert.cause),
                "route_down" | "no_leader" => is_electing,
                _ => alert.unavailable.is_some_and(|[first, last]| {
                    first >= self.series_started_at
                        && in_progress
                            .values()
                            .any(|restart| restart.explains_rejection(last))
                }),
            }
        };

        // The number of suppressed `stream_offline` alerts, or `None` if no alert at all was
        // suppressed.
        let mut offline_streams = None;
        for alert in alerts.iter_mut().filter(is_explained) {
            alert.level = Level::Notice;
            RESTART.clone_into(&mut alert.cause);
            *offline_streams.get_or_insert(0) += u64::from(alert.kind == "stream_offline");
        }

        let summary = match offline_streams {
            None => return,
            Some(0) => Alert::notice(RESTART, text),
            Some(count) => {
                let streams = pluralize(count, "stream");
                Alert::warning(RESTART, format!("{text}, with {streams} offline"))
            }
        };
        alerts.push(summary.about("The cluster"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> MonoTime {
        MonoTime::from_duration(Duration::from_secs(seconds))
    }

    /// The texts of the alerts above notice level, while servers b and c are missing.
    fn unexcused(restarts: &Restarts, second: u64) -> String {
        let missing = |name: &str| Alert {
            server: name.to_owned(),
            ..Alert::critical("server_missing", name)
        };
        let rejected = |text, seconds: [u64; 2]| Alert {
            unavailable: Some(seconds.map(at)),
            ..Alert::warning("refused", text)
        };
        let mut all = vec![
            missing("b"),
            missing("c"),
            Alert::critical("no_leader", "leader"),
            Alert::critical("dropped", "loss"),
            rejected("earlier", [99, 101]),
            rejected("later", [101, second]),
        ];
        restarts.suppress(&mut all, None, at(second), at(second));
        all.retain(|entry| entry.level != Level::Notice);
        Vec::from_iter(all.into_iter().map(|entry| entry.text)).join(" ")
    }

    #[test]
    fn a_server_that_restarts_again_and_again_is_missing() {
        let mut restarts = Restarts::default();
        for second in (100..400).step_by(80) {
            restarts.record_running("b", &second.to_string(), at(second - 2));
            // Lame duck mode, and then the stop.
            restarts.record_stop("b", &second.to_string(), at(second - 1));
            restarts.record_stop("b", &second.to_string(), at(second));
        }
        assert!(unexcused(&restarts, 399).starts_with("c "));
        assert!(unexcused(&restarts, 400).starts_with("b c "));
    }

    #[test]
    fn a_planned_stop_excuses_only_its_own_alerts_and_only_for_a_while() {
        let mut restarts = Restarts::default();
        restarts.record_stop("b", "old", at(100));
        restarts.record_running("b", "old", at(100));
        assert_eq!(unexcused(&restarts, 109), "c loss earlier");
        assert_eq!(unexcused(&restarts, 399), "c leader loss earlier later");
        assert_eq!(unexcused(&restarts, 400), "b c leader loss earlier later");

        restarts.record_running("b", "new", at(500));
        assert_eq!(restarts.returned(at(501)), ["b"]);
        assert_eq!(unexcused(&restarts, 589), "c leader loss earlier later");
        assert_eq!(unexcused(&restarts, 590), "b c leader loss earlier later");
    }
}
