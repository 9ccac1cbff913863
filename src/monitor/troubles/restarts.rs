//! Makes one notice of the troubles that follow from a planned restart. Pure.
//!
//! A restart is planned if its server has said that it stops. Its troubles stay in the list, as
//! notices with the cause `restart`.
//!
//! Invariant: each excuse ends by itself, and none covers lost work or another missing server.

use super::rules::{Level, Trouble, some};
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_base::clock::Now;
use trunkline_routing::links::Departure;

/// The kind of the notice, and the cause of the troubles that it stands for.
pub(super) const RESTART: &str = "restart";

/// A server that stays away for longer is missing.
const BACK_WITHIN: Duration = Duration::from_secs(300);
/// After its return, its replicas catch up, and the last refusals stop being troubles.
const SETTLED_WITHIN: Duration = Duration::from_secs(90);
/// Links and elections take at most so long after a stop or a start.
const ELECTED_WITHIN: Duration = Duration::from_secs(10);
/// Clients are refused for at most so long while a server restarts. Anything more is an outage.
const REFUSING_FOR: Duration = Duration::from_secs(30);
const REMEMBERED_MAX: usize = 256;

/// The servers that have stopped on purpose lately, by their names.
#[derive(Debug, Default)]
pub struct Restarts {
    servers: BTreeMap<String, Restart>,
    /// When the first of several restarts in a row has begun.
    began_at: Now,
}

#[derive(Debug)]
struct Restart {
    /// Of the process that has stopped.
    server_id: String,
    stopped_at: Now,
    /// Of a server that stops again before it has settled, the first stop counts.
    first_stopped_at: Now,
    back_at: Option<Now>,
}

impl Restart {
    fn changed_at(&self) -> Now {
        self.back_at.unwrap_or(self.stopped_at)
    }

    fn is_under_way(&self, now: Now) -> bool {
        match self.back_at {
            Some(back_at) => now.since(back_at) < SETTLED_WITHIN,
            None => now.since(self.first_stopped_at) < BACK_WITHIN,
        }
    }

    /// Whether it explains that a client was refused at this time.
    fn explains_refusal(&self, at: Now) -> bool {
        let is_after_return = self
            .back_at
            .is_some_and(|back_at| at.since(back_at) >= ELECTED_WITHIN);
        at >= self.stopped_at && at.since(self.stopped_at) < REFUSING_FOR && !is_after_return
    }
}

impl Restarts {
    pub fn note_stop(&mut self, name: &str, server_id: &str, now: Now) {
        self.servers.retain(|_, one| one.is_under_way(now));
        if self.servers.is_empty() {
            self.began_at = now;
        }
        if self.servers.len() < REMEMBERED_MAX {
            // Lame duck mode and the stop that ends it come from the same process. That stop
            // begins the time anew, unless an earlier process has stopped before.
            let earlier = self
                .servers
                .get(name)
                .filter(|one| one.server_id != server_id || one.first_stopped_at < one.stopped_at);
            let restart = Restart {
                server_id: server_id.to_owned(),
                stopped_at: now,
                first_stopped_at: earlier.map_or(now, |one| one.first_stopped_at),
                back_at: None,
            };
            self.servers.insert(name.to_owned(), restart);
        }
    }

    /// A server has sent its statistics.
    pub fn note_running(&mut self, name: &str, server_id: &str, now: Now) {
        if let Some(restart) = self.servers.get_mut(name)
            && restart.server_id != server_id
        {
            restart.back_at.get_or_insert(now);
        }
    }

    /// Another server says that this one has stopped on purpose before its start.
    pub fn note_own_return(&mut self, own: &str, now: Now) {
        self.servers
            .entry(own.to_owned())
            .or_insert_with(|| Restart {
                server_id: String::new(),
                stopped_at: Now::ZERO,
                first_stopped_at: Now::ZERO,
                back_at: Some(now),
            });
    }

    /// The servers that have come back just now.
    pub fn returned(&self, now: Now) -> Vec<String> {
        let is_back = |one: &Restart| one.back_at.is_some_and(|at| now.since(at) < ELECTED_WITHIN);
        let returned = self.servers.iter().filter(|(_, one)| is_back(one));
        returned.map(|(name, _)| name.clone()).collect()
    }

    /// A server that leaves again after its return, and without a word, has crashed.
    pub(super) fn note_departures(&mut self, departures: &[Departure]) {
        self.servers.retain(|name, restart| {
            let has_crashed = |one: &Departure| one.name == *name && one.id != restart.server_id;
            !departures.iter().any(has_crashed)
        });
    }

    /// `joining` is the name of this server, unless it has seen another one leave. The streams were
    /// `counted_at` a time before `now`.
    pub(super) fn excuse(
        &self,
        troubles: &mut Vec<Trouble>,
        joining: Option<&str>,
        counted_at: Now,
        now: Now,
    ) {
        let under_way = self.servers.iter().filter(|(_, one)| one.is_under_way(now));
        let under_way: BTreeMap<&str, _> = under_way.map(|(name, one)| (&**name, one)).collect();
        let latest = under_way.iter().max_by_key(|(_, one)| one.changed_at());
        let joining = joining.filter(|_| now.since(Now::ZERO) < ELECTED_WITHIN);
        let mut text = match (latest, joining) {
            (Some((name, Restart { back_at: None, .. })), _) => {
                format!("waits for server {name}, which was stopped on purpose")
            }
            (Some((name, _)), _) => format!("settles after a planned restart of server {name}"),
            (None, Some(own)) => format!("is being joined by server {own}, which has just started"),
            (None, None) => return,
        };

        let changed_at = latest.map_or(Now::ZERO, |(_, one)| one.changed_at());
        let is_planned = |name: &str| joining.is_some() || under_way.contains_key(name);
        let follows = |one: &&mut Trouble| {
            let seen_at = if one.stream.is_empty() {
                now
            } else {
                counted_at
            };
            let is_electing = seen_at.since(changed_at) < ELECTED_WITHIN;
            match one.kind {
                "lame_duck" => true,
                "server_missing" | "replica_behind" => is_planned(&one.server),
                "replica_missing" | "stream_offline" => {
                    !one.cause.is_empty() && is_planned(&one.cause)
                }
                "route_down" if !one.cause.is_empty() => is_planned(&one.cause),
                "route_down" | "no_leader" => is_electing,
                _ => one.unavailable.is_some_and(|[first, last]| {
                    first >= self.began_at && under_way.values().any(|it| it.explains_refusal(last))
                }),
            }
        };
        let mut offline = None;
        for one in troubles.iter_mut().filter(follows) {
            one.level = Level::Notice;
            RESTART.clone_into(&mut one.cause);
            *offline.get_or_insert(0) += u64::from(one.kind == "stream_offline");
        }

        match offline {
            None => return,
            Some(0) => {}
            Some(count) => text += &format!(", with {} offline", some(count, "stream")),
        }
        troubles.push(Trouble::notice(RESTART, text).about("The cluster"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(seconds: u64) -> Now {
        Now::from_duration(Duration::from_secs(seconds))
    }

    /// The texts of the troubles that are more than a notice, while servers b and c are missing.
    fn unexcused(restarts: &Restarts, second: u64) -> String {
        let missing = |name: &str| Trouble {
            server: name.to_owned(),
            ..Trouble::critical("server_missing", name)
        };
        let refused = |text, seconds: [u64; 2]| Trouble {
            unavailable: Some(seconds.map(at)),
            ..Trouble::warning("refused", text)
        };
        let mut all = vec![
            missing("b"),
            missing("c"),
            Trouble::critical("no_leader", "leader"),
            Trouble::critical("dropped", "loss"),
            refused("earlier", [99, 101]),
            refused("later", [101, second]),
        ];
        restarts.excuse(&mut all, None, at(second), at(second));
        all.retain(|one| one.level != Level::Notice);
        Vec::from_iter(all.into_iter().map(|one| one.text)).join(" ")
    }

    #[test]
    fn a_server_that_restarts_again_and_again_is_missing() {
        let mut restarts = Restarts::default();
        for second in (100..400).step_by(80) {
            restarts.note_running("b", &second.to_string(), at(second - 2));
            // Lame duck mode, and then the stop.
            restarts.note_stop("b", &second.to_string(), at(second - 1));
            restarts.note_stop("b", &second.to_string(), at(second));
        }
        assert!(unexcused(&restarts, 399).starts_with("c "));
        assert!(unexcused(&restarts, 400).starts_with("b c "));
    }

    #[test]
    fn a_planned_stop_excuses_only_its_own_troubles_and_only_for_a_while() {
        let mut restarts = Restarts::default();
        restarts.note_stop("b", "old", at(100));
        restarts.note_running("b", "old", at(100));
        assert_eq!(unexcused(&restarts, 109), "c loss earlier");
        assert_eq!(unexcused(&restarts, 399), "c leader loss earlier later");
        assert_eq!(unexcused(&restarts, 400), "b c leader loss earlier later");

        restarts.note_running("b", "new", at(500));
        assert_eq!(restarts.returned(at(501)), ["b"]);
        assert_eq!(unexcused(&restarts, 589), "c leader loss earlier later");
        assert_eq!(unexcused(&restarts, 590), "b c leader loss earlier later");
    }
}
