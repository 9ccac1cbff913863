//! Alerts that users have temporarily silenced, and losses that they have dismissed. Performs no
//! I/O.
//!
//! Every server in a cluster holds all silences, and the last write for an alert wins. Servers can
//! therefore exchange them in any order (docs/decisions/0058).
//!
//! Invariants
//! - A dismissal does not cover further losses, and a silence does not cover a more severe level.
//! - Losing a silence can only make an alert visible again, never hide one.

use super::rules::{Level, Trouble, key_of};
use crate::go_json::Time;
use serde::{Deserialize, Serialize};
use std::collections::BTreeMap;
use std::time::{Duration, SystemTime};
use trunkline_base::fair_queue::is_within_share;
use trunkline_jetstream::ledger::LOSS_RECENT_FOR;
use trunkline_protocols::events::server_hash;

const SECONDS_MAX: u64 = 30 * 86_400;
/// Maximum numbers of silences per account and in total. Each takes about 200 bytes.
const OF_ACCOUNT_MAX: usize = 5000;
const ALL_MAX: usize = 55_000;

/// A user's request to silence or dismiss an alert. The fields other than `seconds` identify the
/// alert.
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub struct SilenceRequest {
    /// How long to silence the alert. 0 ends a silence, and `None` dismisses the loss.
    seconds: Option<u64>,
    pub account: String,
    pub stream: String,
    consumer: String,
    about: String,
    kind: String,
    failure: String,
    level: Option<Level>,
    last_loss: String,
}

impl SilenceRequest {
    /// The [`Trouble::key`] of the targeted alert.
    pub fn key(&self) -> String {
        key_of(
            &self.account,
            &self.stream,
            &self.consumer,
            &self.about,
            &self.kind,
            &self.failure,
        )
    }
}

/// A silence or dismissal. Names are hashed, so that all silences have the same size. Of two
/// silences for the same alert, the later one compares greater.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Silence {
    account: String,
    /// The hash of the alert's key.
    trouble: String,
    /// The time of the request, raised if necessary to exceed the version that it replaces.
    version: u64,
    /// The expiry time, in Unix seconds.
    until: u64,
    /// The time until which this entry is kept, even if it has expired. Until then, another server
    /// may still hold an earlier entry that this one replaced.
    kept_until: u64,
    covers: Covers,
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
pub struct Silences(BTreeMap<String, BTreeMap<String, Silence>>);

impl Silences {
    /// Applies a request, and returns the resulting silence for the other servers.
    ///
    /// # Errors
    /// The reason for rejecting the request.
    pub fn order(&mut self, order: &SilenceRequest, now: u64) -> Result<Silence, &'static str> {
        let (seconds, covers) = match order.seconds {
            _ if order.kind.is_empty() => return Err("the alert's kind is missing"),
            Some(seconds @ ..=SECONDS_MAX) => (
                seconds,
                Covers::Level(order.level.unwrap_or(Level::Critical)),
            ),
            Some(_) => return Err("a silence lasts at most 30 days"),
            None if order.last_loss.is_empty() => {
                return Err("seconds are required, unless the alert has a last_loss to dismiss");
            }
            None => (
                LOSS_RECENT_FOR.as_secs(),
                Covers::Loss(server_hash(&order.last_loss)),
            ),
        };

        self.forget_old(now);
        let before = self.find(&order.account, &order.key());
        let silence = Silence {
            account: server_hash(&order.account),
            trouble: server_hash(&order.key()),
            version: before.map_or(now, |it| now.max(it.version.saturating_add(1))),
            // Use 0, so that an ended silence has expired by every server's clock.
            until: if seconds == 0 { 0 } else { now + seconds },
            kept_until: before.map_or(0, |it| it.kept_until).max(now + seconds),
            covers,
        };
        if self.merge(silence.clone()) {
            Ok(silence)
        } else {
            Err("too many alerts are silenced or dismissed")
        }
    }

    /// Stores a silence, unless a later one exists or the limit is reached. Returns whether it was
    /// stored.
    pub fn merge(&mut self, silence: Silence) -> bool {
        let own = self.0.get(&silence.account);
        let is_taken = match own.and_then(|own| own.get(&silence.trouble)) {
            Some(known) => *known < silence,
            None => {
                // The counts include the new silence.
                let own = own.map_or(0, BTreeMap::len) + 1;
                let total = self.0.values().map(BTreeMap::len).sum::<usize>() + 1;
                own <= OF_ACCOUNT_MAX && is_within_share(own, total, ALL_MAX)
            }
        };
        if is_taken {
            let own = self.0.entry(silence.account.clone()).or_default();
            own.insert(silence.trouble.clone(), silence);
        }
        is_taken
    }

    pub fn forget_old(&mut self, now: u64) {
        self.0.retain(|_, own| {
            own.retain(|_, silence| silence.kept_until > now);
            !own.is_empty()
        });
    }

    pub fn all(&self) -> Vec<Silence> {
        self.0
            .values()
            .flat_map(BTreeMap::values)
            .cloned()
            .collect()
    }

    fn find(&self, account: &str, key: &str) -> Option<&Silence> {
        self.0.get(&server_hash(account))?.get(&server_hash(key))
    }

    fn in_force(&self, trouble: &Trouble, now: u64) -> Option<&Silence> {
        if self.0.is_empty() {
            return None;
        }
        let silence = self.find(&trouble.account, &trouble.key());
        silence.filter(|it| it.until > now)
    }

    pub(crate) fn is_dismissed(&self, trouble: &Trouble, now: u64) -> bool {
        self.in_force(trouble, now)
            .is_some_and(|it| it.covers == Covers::Loss(server_hash(&trouble.last_loss)))
    }

    fn silence_of(&self, trouble: &Trouble, now: u64) -> Option<&Silence> {
        self.in_force(trouble, now)
            .filter(|it| matches!(it.covers, Covers::Level(gravest) if trouble.level >= gravest))
    }

    /// Whether an alert is dismissed or silenced.
    pub(crate) fn cover(&self, trouble: &Trouble, now: u64) -> bool {
        self.is_dismissed(trouble, now) || self.silence_of(trouble, now).is_some()
    }

    /// Removes dismissed alerts, and downgrades silenced ones to notices.
    pub(super) fn apply(&self, troubles: &mut Vec<Trouble>, now: u64) {
        troubles.retain(|one| !self.is_dismissed(one, now));
        for one in troubles {
            if let Some(silence) = self.silence_of(one, now) {
                let until = Duration::from_secs(silence.until.min(now + SECONDS_MAX));
                one.silenced_until = Some(Time(SystemTime::UNIX_EPOCH + until));
                one.level = Level::Notice;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(trouble: &Trouble, seconds: Option<u64>) -> SilenceRequest {
        let order = serde_json::from_value(serde_json::json!(trouble)).expect("a trouble is read");
        SilenceRequest { seconds, ..order }
    }

    fn level(silences: &Silences, trouble: &Trouble, now: u64) -> Option<Level> {
        let mut all = vec![trouble.clone()];
        silences.apply(&mut all, now);
        all.pop().map(|one| one.level)
    }

    fn paused(account: &str, number: usize) -> Trouble {
        Trouble::warning("paused", "").of(account, "S", &number.to_string())
    }

    #[test]
    fn a_silence_ends_with_its_time_or_with_a_graver_level() {
        let mut silences = Silences::default();
        let mut trouble = paused("A", 0);
        silences.order(&order(&trouble, Some(60)), 100).unwrap();
        assert_eq!(level(&silences, &trouble, 159), Some(Level::Notice));
        assert_eq!(level(&silences, &trouble, 160), Some(Level::Warning));
        assert_eq!(level(&silences, &paused("B", 0), 159), Some(Level::Warning));

        trouble.level = Level::Critical;
        assert_eq!(level(&silences, &trouble, 101), Some(Level::Critical));
    }

    #[test]
    fn a_server_that_was_away_does_not_bring_an_ended_silence_back() {
        let mut silences = Silences::default();
        let trouble = paused("A", 0);
        let first = silences.order(&order(&trouble, Some(600)), 100).unwrap();
        // The clock has been set back.
        silences.order(&order(&trouble, Some(0)), 90).unwrap();
        silences.forget_old(699);
        assert!(!silences.merge(first));
        assert_eq!(level(&silences, &trouble, 699), Some(Level::Warning));

        silences.forget_old(700);
        assert_eq!(silences.all(), []);
    }

    #[test]
    fn an_account_at_its_limit_leaves_room_for_others() {
        let mut silences = Silences::default();
        let first = silences.order(&order(&paused("A", 0), Some(9)), 0).unwrap();
        for trouble in (1..OF_ACCOUNT_MAX).map(|number| number.to_string()) {
            assert!(silences.merge(Silence {
                trouble,
                ..first.clone()
            }));
        }
        assert!(silences.order(&order(&paused("A", 1), Some(9)), 0).is_err());
        assert!(silences.order(&order(&paused("B", 1), Some(9)), 0).is_ok());
        assert!(silences.order(&order(&paused("A", 1), Some(9)), 9).is_ok());
        assert!(
            silences
                .order(&order(&paused("A", 2), Some(SECONDS_MAX + 1)), 9)
                .is_err()
        );
    }
}
