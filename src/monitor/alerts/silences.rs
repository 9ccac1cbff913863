//! Alerts that users have temporarily silenced, and losses that they have dismissed. Performs no
//! I/O.
//!
//! Every server in a cluster holds all silences, and the last write for an alert wins. Servers can
//! therefore exchange them in any order (docs/decisions/0058).
//!
//! Invariants
//! - A dismissal does not cover further losses, and a silence does not cover a more severe level.
//! - Losing a silence can only make an alert visible again, never hide one.
//! - No user can use up the silences of its account, and no account those of the others or of the
//!   system account.

use super::rules::{Alert, Level, make_key};
use crate::go_json::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use trunkline_base::fair_queue::is_within_share;
use trunkline_jetstream::ledger::RECENT_LOSS_WINDOW;
use trunkline_protocols::events::server_hash;

const MAX_SILENCE_SECONDS: u64 = 30 * 86_400;
/// Maximum numbers of silences for the users of one account, and for those of all accounts. A user
/// or an account gets at most as many as it leaves free. Each takes about 250 bytes, and its name.
const MAX_PER_ACCOUNT: usize = 10_000;
const MAX_TOTAL: usize = 55_000;
/// Maximum number of silences that the system account has set, in addition to those above.
const MAX_OF_OPERATOR: usize = 10_000;
/// Maximum size of the name that a silence keeps, as JSON. One with a longer name is listed by its
/// id alone.
const NAME_BYTES_MAX: usize = 400;
/// The author of the system account's silences. No hash has this value.
const OPERATOR: &str = "$SYS";

/// The fields that identify an alert.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(default)]
pub struct AlertName {
    pub account: String,
    pub stream: String,
    consumer: String,
    about: String,
    kind: String,
    failure: String,
}

impl AlertName {
    fn of(alert: &Alert) -> AlertName {
        AlertName {
            account: alert.account.clone(),
            stream: alert.stream.clone(),
            consumer: alert.consumer.clone(),
            about: alert.about.clone(),
            kind: alert.kind.to_owned(),
            failure: alert.failure.clone(),
        }
    }

    pub fn is_of_stream(&self) -> bool {
        !self.stream.is_empty() && !self.kind.is_empty()
    }

    /// The [`Alert::key`].
    pub fn key(&self) -> String {
        make_key(
            &self.account,
            &self.stream,
            &self.consumer,
            &self.about,
            &self.kind,
            &self.failure,
        )
    }

    /// The name under which this alert is silenced. Failures and slow clients are reported by the
    /// server that has the leader or the client at the time, so their silences cover all servers.
    fn silenced(&self) -> AlertName {
        let mut name = self.clone();
        if !self.failure.is_empty() || self.kind.starts_with("slow_") {
            name.about.clear();
        }
        name
    }

    /// The short name by which users refer to the alert, and to its silence.
    pub fn id(&self) -> String {
        server_hash(&self.silenced().key())
    }
}

/// A user's request to silence or dismiss an alert.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct SilenceRequest {
    /// How long to silence the alert. 0 ends a silence, and `None` dismisses the loss.
    seconds: Option<u64>,
    #[serde(flatten)]
    pub name: AlertName,
    /// Without a `kind`, selects the silence to end.
    id: String,
    level: Option<Level>,
    last_loss: String,
}

/// A silence as users see it.
#[derive(Debug, Serialize)]
pub struct SilenceRow {
    pub id: String,
    #[serde(flatten)]
    pub name: AlertName,
    level: Level,
    pub silenced_until: Time,
}

/// A silence or dismissal. Of two silences for the same alert, the later one compares greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Silence {
    account: String,
    /// The [`AlertName::id`].
    trouble: String,
    /// The time of the request, raised if necessary to exceed the version that it replaces.
    version: u64,
    /// The expiry time, in Unix seconds.
    until: u64,
    /// The time until which this entry is kept, even if it has expired. Until then, another server
    /// may still hold an earlier entry that this one replaced.
    kept_until: u64,
    covers: Covers,
    /// Whose share the entry counts against: the hash of the user who first set it, or
    /// [`OPERATOR`].
    #[serde(default)]
    author: String,
    /// Only for the list of silences. Release 0.7 and encrypted stores do not keep it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Box<AlertName>>,
}

impl Silence {
    fn end_time(&self, now: u64) -> Time {
        let until = Duration::from_secs(self.until.min(now + MAX_SILENCE_SECONDS));
        Time(SystemTime::UNIX_EPOCH + until)
    }
}

/// Who sends a [`SilenceRequest`].
#[derive(Clone, Copy, Debug)]
pub enum Author<'a> {
    /// Any user of the system account.
    Operator,
    /// A user of the alert's account, by name.
    User(&'a str),
}

/// The numbers of silences that count against each limit.
#[derive(Debug, Default)]
struct Counts {
    of_operator: usize,
    /// By the hashes of the account and of the user.
    of_users: BTreeMap<String, BTreeMap<String, usize>>,
    total: usize,
}

impl Counts {
    fn has_room_for(&self, silence: &Silence) -> bool {
        if silence.author == OPERATOR {
            return self.of_operator < MAX_OF_OPERATOR;
        }
        let users = self.of_users.get(&silence.account);
        let of_user = users.and_then(|users| users.get(&silence.author));
        let of_account: usize = users.into_iter().flat_map(BTreeMap::values).sum();
        is_within_share(of_user.unwrap_or(&0) + 1, of_account + 1, MAX_PER_ACCOUNT)
            && is_within_share(of_account + 1, self.total + 1, MAX_TOTAL)
    }

    fn count_of(&mut self, silence: &Silence) -> &mut usize {
        if silence.author == OPERATOR {
            return &mut self.of_operator;
        }
        let users = self.of_users.entry(silence.account.clone()).or_default();
        users.entry(silence.author.clone()).or_default()
    }

    fn add(&mut self, silence: &Silence) {
        *self.count_of(silence) += 1;
        self.total += usize::from(silence.author != OPERATOR);
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Covers {
    /// Covers the alert while it is no more severe than this.
    Level(Level),
    /// Covers the alert while its `last_loss` has this hash.
    Loss(String),
}

/// All silences, keyed by the hashes of the account and of the alert's key. Times are Unix seconds.
#[derive(Debug, Default)]
pub struct Silences {
    accounts: BTreeMap<String, BTreeMap<String, Silence>>,
    counts: Counts,
}

impl Silences {
    /// Applies a request, and returns the resulting silence for the other servers.
    ///
    /// # Errors
    /// The reason for rejecting the request.
    pub fn handle_request(
        &mut self,
        request: &SilenceRequest,
        author: Author<'_>,
        now: u64,
    ) -> Result<Silence, &'static str> {
        self.remove_expired(now);
        if request.name.kind.is_empty() {
            if request.id.is_empty() || request.seconds != Some(0) {
                return Err("the alert's kind is missing");
            }
            return self.end(&request.id, now);
        }

        let (seconds, covers) = match request.seconds {
            Some(seconds @ ..=MAX_SILENCE_SECONDS) => (
                seconds,
                Covers::Level(request.level.unwrap_or(Level::Critical)),
            ),
            Some(_) => return Err("a silence lasts at most 30 days"),
            None if request.last_loss.is_empty() => {
                return Err("seconds are required, unless the alert has a last_loss to dismiss");
            }
            None => (
                RECENT_LOSS_WINDOW.as_secs(),
                Covers::Loss(server_hash(&request.last_loss)),
            ),
        };

        let previous = self.find(&request.name);
        let name = request.name.silenced();
        let is_short = serde_json::json!(name).to_string().len() <= NAME_BYTES_MAX;
        let is_listed = request.seconds.is_some_and(|seconds| seconds > 0);
        let silence = Silence {
            account: server_hash(&name.account),
            trouble: name.id(),
            name: (is_listed && is_short).then(|| Box::new(name)),
            version: previous.map_or(now, |entry| now.max(entry.version.saturating_add(1))),
            // Use 0, so that an ended silence has expired by every server's clock.
            until: if seconds == 0 { 0 } else { now + seconds },
            kept_until: previous
                .map_or(0, |entry| entry.kept_until)
                .max(now + seconds),
            covers,
            author: match (previous, author) {
                (Some(previous), _) => previous.author.clone(),
                (None, Author::Operator) => OPERATOR.to_owned(),
                (None, Author::User(name)) => server_hash(name),
            },
        };

        if self.merge(silence.clone()) {
            Ok(silence)
        } else {
            Err("too many alerts are silenced or dismissed")
        }
    }

    /// Ends a silence whose name is not known.
    fn end(&mut self, id: &str, now: u64) -> Result<Silence, &'static str> {
        let mut accounts = self.accounts.values_mut();
        let silence = accounts.find_map(|silences| silences.get_mut(id));
        let silence = silence.ok_or("no silence has this id")?;

        silence.version = now.max(silence.version.saturating_add(1));
        silence.until = 0;
        Ok(silence.clone())
    }

    /// Stores a silence, unless a later one exists or the limit is reached. Returns whether it was
    /// stored.
    pub fn merge(&mut self, silence: Silence) -> bool {
        if let Some(silences) = self.accounts.get_mut(&silence.account)
            && let Some(existing) = silences.get_mut(&silence.trouble)
        {
            let author = existing.author.clone();
            let silence = Silence { author, ..silence };
            if *existing >= silence {
                return false;
            }
            *existing = silence;
            return true;
        }

        if !self.counts.has_room_for(&silence) {
            return false;
        }
        self.counts.add(&silence);
        let silences = self.accounts.entry(silence.account.clone()).or_default();
        silences.insert(silence.trouble.clone(), silence);
        true
    }

    pub fn remove_expired(&mut self, now: u64) {
        let mut has_removed = false;
        self.accounts.retain(|_, silences| {
            let count = silences.len();
            silences.retain(|_, silence| silence.kept_until > now);
            has_removed |= silences.len() < count;
            !silences.is_empty()
        });

        if has_removed {
            self.counts = Counts::default();
            for silence in self.accounts.values().flat_map(BTreeMap::values) {
                self.counts.add(silence);
            }
        }
    }

    pub fn all(&self) -> Vec<Silence> {
        self.accounts
            .values()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    /// The silences in effect, whether or not their alerts are active. An empty `account` selects
    /// all accounts.
    pub fn list(&self, account: &str, now: u64) -> Vec<SilenceRow> {
        let account_hash = server_hash(account);
        let mut rows = Vec::new();
        for silence in self.accounts.values().flat_map(BTreeMap::values) {
            if let Covers::Level(level) = silence.covers
                && silence.until > now
                && (account.is_empty() || silence.account == account_hash)
            {
                let unknown = || AlertName {
                    account: account.to_owned(),
                    ..AlertName::default()
                };
                rows.push(SilenceRow {
                    id: silence.trouble.clone(),
                    name: silence.name.as_deref().cloned().unwrap_or_else(unknown),
                    level,
                    silenced_until: silence.end_time(now),
                });
            }
        }
        rows
    }

    fn find(&self, name: &AlertName) -> Option<&Silence> {
        let silences = self.accounts.get(&server_hash(&name.account))?;
        // A silence that release 0.7 has stored always includes the server.
        let of_one_server = || silences.get(&server_hash(&name.key()));
        silences.get(&name.id()).or_else(of_one_server)
    }

    fn active_entry(&self, alert: &Alert, now: u64) -> Option<&Silence> {
        if self.accounts.is_empty() {
            return None;
        }
        let silence = self.find(&AlertName::of(alert));
        silence.filter(|entry| entry.until > now)
    }

    pub(crate) fn is_dismissed(&self, alert: &Alert, now: u64) -> bool {
        self.active_entry(alert, now)
            .is_some_and(|entry| entry.covers == Covers::Loss(server_hash(&alert.last_loss)))
    }

    fn active_silence(&self, alert: &Alert, now: u64) -> Option<&Silence> {
        let silence = self.active_entry(alert, now)?;
        match silence.covers {
            Covers::Level(max_level) if alert.level >= max_level => Some(silence),
            _ => None,
        }
    }

    /// Whether an alert is dismissed or silenced.
    pub(crate) fn is_suppressed(&self, alert: &Alert, now: u64) -> bool {
        self.is_dismissed(alert, now) || self.active_silence(alert, now).is_some()
    }

    /// Removes dismissed alerts, and downgrades silenced ones to notices.
    pub(super) fn apply(&self, alerts: &mut Vec<Alert>, now: u64) {
        alerts.retain(|alert| !self.is_dismissed(alert, now));
        for alert in alerts {
            if let Some(silence) = self.active_silence(alert, now) {
                alert.silenced_until = Some(silence.end_time(now));
                alert.level = Level::Notice;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(alert: &Alert, seconds: Option<u64>) -> SilenceRequest {
        let request = serde_json::from_value(serde_json::json!(alert)).expect("a trouble is read");
        SilenceRequest { seconds, ..request }
    }

    fn level(silences: &Silences, alert: &Alert, now: u64) -> Option<Level> {
        let mut all = vec![alert.clone()];
        silences.apply(&mut all, now);
        all.pop().map(|alert| alert.level)
    }

    fn paused(account: &str, number: usize) -> Alert {
        Alert::warning("paused", "").for_stream(account, "S", &number.to_string())
    }

    #[test]
    fn a_silence_ends_with_its_time_or_with_a_graver_level() {
        let mut silences = Silences::default();
        let mut alert = paused("A", 0);
        silences
            .handle_request(&order(&alert, Some(60)), Author::User("ann"), 100)
            .unwrap();
        assert_eq!(level(&silences, &alert, 159), Some(Level::Notice));
        assert_eq!(level(&silences, &alert, 160), Some(Level::Warning));
        assert_eq!(level(&silences, &paused("B", 0), 159), Some(Level::Warning));

        alert.level = Level::Critical;
        assert_eq!(level(&silences, &alert, 101), Some(Level::Critical));
    }

    #[test]
    fn a_server_that_was_away_does_not_bring_an_ended_silence_back() {
        let mut silences = Silences::default();
        let alert = paused("A", 0);
        let first = silences
            .handle_request(&order(&alert, Some(600)), Author::User("ann"), 100)
            .unwrap();
        // The clock has been set back.
        silences
            .handle_request(&order(&alert, Some(0)), Author::User("ann"), 90)
            .unwrap();
        silences.remove_expired(699);
        assert!(!silences.merge(first));
        assert_eq!(level(&silences, &alert, 699), Some(Level::Warning));

        silences.remove_expired(700);
        assert_eq!(silences.all(), []);
    }

    fn rejections_on(server: &str) -> Alert {
        Alert {
            failure: "refused_publish.max_msgs".to_owned(),
            ..Alert::warning("refused", "").about(format!("Server {server}"))
        }
    }

    #[test]
    fn a_silence_of_failures_covers_all_servers_and_one_of_a_disk_does_not() {
        let disk_of = |server: &str| Alert::warning("disk", "").about(format!("Server {server}"));
        let mut silences = Silences::default();
        for alert in [rejections_on("a"), disk_of("a")] {
            let request = order(&alert, Some(60));
            assert!(
                silences
                    .handle_request(&request, Author::Operator, 0)
                    .is_ok()
            );
        }

        assert_eq!(
            level(&silences, &rejections_on("b"), 1),
            Some(Level::Notice)
        );
        assert_eq!(level(&silences, &disk_of("b"), 1), Some(Level::Warning));
    }

    #[test]
    fn a_silence_that_names_its_server_still_holds_and_ends_by_its_id() {
        let alert = rejections_on("a");
        let stored = serde_json::json!({
            "account": server_hash(""), "trouble": server_hash(&alert.key()),
            "version": 1, "until": 60, "kept_until": 60, "covers": {"level": "warning"},
        });
        let mut silences = Silences::default();
        assert!(silences.merge(serde_json::from_value(stored).unwrap()));
        assert_eq!(level(&silences, &alert, 1), Some(Level::Notice));

        let request = SilenceRequest {
            id: silences.list("", 1).remove(0).id,
            seconds: Some(0),
            ..SilenceRequest::default()
        };
        assert!(
            silences
                .handle_request(&request, Author::Operator, 1)
                .is_ok()
        );
        assert_eq!(level(&silences, &alert, 1), Some(Level::Warning));
        assert!(silences.list("", 1).is_empty());
    }

    #[test]
    fn a_user_at_its_limit_leaves_space_for_others() {
        let mut silences = Silences::default();
        let first = silences
            .handle_request(&order(&paused("A", 0), Some(9)), Author::User("ann"), 0)
            .unwrap();
        for alert in (1..MAX_PER_ACCOUNT / 2).map(|number| number.to_string()) {
            assert!(silences.merge(Silence {
                trouble: alert,
                ..first.clone()
            }));
        }
        assert!(
            silences
                .handle_request(&order(&paused("A", 1), Some(9)), Author::User("ann"), 0)
                .is_err()
        );
        for (number, author) in [(3, Author::Operator), (4, Author::User("bob"))] {
            let request = order(&paused("A", number), Some(9));
            assert!(silences.handle_request(&request, author, 0).is_ok());
        }
        assert!(
            silences
                .handle_request(&order(&paused("B", 1), Some(9)), Author::User("ann"), 0)
                .is_ok()
        );
        assert!(
            silences
                .handle_request(&order(&paused("A", 1), Some(9)), Author::User("ann"), 9)
                .is_ok()
        );
        assert!(
            silences
                .handle_request(
                    &order(&paused("A", 2), Some(MAX_SILENCE_SECONDS + 1)),
                    Author::User("ann"),
                    9
                )
                .is_err()
        );
    }
}
