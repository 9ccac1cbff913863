//! The ledgers of streams and consumers: message counts, broken down by how each message ended.
//!
//! A message is *unfinished* while a consumer still has to process it. An *origin* is the stream
//! that a mirror or source copies from. Counting starts when a server starts running the stream.
//! Only the counts in [`LostWork`] are stored, and survive restarts and failovers.

use crate::json::Time;
use serde::ser::SerializeMap;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use std::time::Duration;

/// Losses that are further apart than this count as separate incidents.
pub const RECENT_LOSS_WINDOW: Duration = Duration::from_secs(24 * 3600);

/// Why a message left a stream, or was never finished.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Cause {
    /// No consumer of a work queue or interest stream still needed the message.
    Released,
    /// No consumer of an interest stream wanted the message when it arrived.
    Unwanted,
    /// The last consumer that needed the message was ephemeral, or a user deleted or changed it.
    Abandoned,
    /// The server deleted the last durable consumer that needed the message.
    InactiveThreshold,
    MaxMsgs,
    MaxBytes,
    MaxMsgsPerSubject,
    MaxAge,
    Ttl,
    Rollup,
    Purged,
    Deleted,
    Damaged,
    /// A consumer gave up on the message.
    MaxDeliver,
    /// The origin of a mirror or source removed the message before it was copied.
    Origin,
}

impl Cause {
    pub const ALL: [Cause; 15] = [
        Cause::Released,
        Cause::Unwanted,
        Cause::Abandoned,
        Cause::InactiveThreshold,
        Cause::MaxMsgs,
        Cause::MaxBytes,
        Cause::MaxMsgsPerSubject,
        Cause::MaxAge,
        Cause::Ttl,
        Cause::Rollup,
        Cause::Purged,
        Cause::Deleted,
        Cause::Damaged,
        Cause::MaxDeliver,
        Cause::Origin,
    ];

    /// Whether an unfinished message that ends this way counts as lost work. It does not count if a
    /// user asked for the removal, or if a newer value replaced it outside a queue. `is_queue`
    /// means that the stream keeps messages only until they are finished.
    #[inline]
    pub fn loses_work(self, is_queue: bool) -> bool {
        match self {
            Cause::MaxMsgs | Cause::MaxBytes | Cause::MaxAge => true,
            Cause::MaxDeliver | Cause::Origin | Cause::InactiveThreshold => true,
            Cause::MaxMsgsPerSubject | Cause::Ttl => is_queue,
            Cause::Released | Cause::Unwanted | Cause::Abandoned => false,
            Cause::Rollup | Cause::Purged | Cause::Deleted => false,
            // Already recorded in the stream's list of losses.
            Cause::Damaged => false,
        }
    }
}

/// A message count for each cause. Zero counts are omitted from the JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CauseCounts([u64; Cause::ALL.len()]);

impl CauseCounts {
    #[inline]
    pub fn add(&mut self, cause: Cause, messages: u64) {
        self.0[cause as usize] += messages;
    }

    pub fn get(&self, cause: Cause) -> u64 {
        self.0[cause as usize]
    }

    pub fn total(&self) -> u64 {
        self.0.iter().sum()
    }
}

impl Serialize for CauseCounts {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut map = serializer.serialize_map(None)?;
        for cause in Cause::ALL.into_iter().filter(|cause| self.get(*cause) > 0) {
            map.serialize_entry(&cause, &self.get(cause))?;
        }
        map.end()
    }
}

/// The unfinished messages lost to one cause.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostTo {
    pub cause: Cause,
    pub messages: u64,
    /// The number of messages lost since the last full day without such a loss.
    pub recent: u64,
    /// How many of the recently lost messages a worker still held, and acknowledged after all.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub acknowledged_late: u64,
    /// The time of the latest loss, in nanoseconds since the Unix epoch.
    #[serde(serialize_with = "write_time", deserialize_with = "read_time")]
    pub last_at: u64,
    /// If an origin was recreated and reused sequences, and those are included in this count: the
    /// creation time of the new origin.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin_created: Option<Time>,
}

impl LostTo {
    /// Returns the number of recently lost messages that no worker finished.
    pub fn unfinished(&self) -> u64 {
        self.recent.saturating_sub(self.acknowledged_late)
    }

    /// Returns the time since the latest loss. `wall` is the current wall-clock time.
    pub fn age(&self, wall: u64) -> Duration {
        Duration::from_nanos(wall.saturating_sub(self.last_at))
    }
}

fn is_zero(count: &u64) -> bool {
    *count == 0
}

fn write_time<S: Serializer>(nanos: &u64, serializer: S) -> Result<S::Ok, S::Error> {
    Time::since_epoch(*nanos).serialize(serializer)
}

fn read_time<'de, D: Deserializer<'de>>(deserializer: D) -> Result<u64, D::Error> {
    Time::deserialize(deserializer).map(|time| time.nanos().try_into().unwrap_or(0))
}

/// All the work that a stream or consumer has lost since its creation. It is stored in the log as
/// JSON.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LostWork(Vec<LostTo>);

impl LostWork {
    /// Parses the stored state. Returns `None` if it is corrupt.
    pub fn read(state: &[u8]) -> Option<LostWork> {
        serde_json::from_slice(state).ok()
    }

    pub fn entries(&self) -> &[LostTo] {
        &self.0
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[inline]
    pub fn add(&mut self, cause: Cause, messages: u64, wall: u64) {
        let Some(entry) = self.0.iter_mut().find(|entry| entry.cause == cause) else {
            return self.add_first(cause, messages, wall);
        };
        if u128::from(wall.saturating_sub(entry.last_at)) >= RECENT_LOSS_WINDOW.as_nanos() {
            entry.recent = 0;
            entry.acknowledged_late = 0;
        }
        entry.messages = entry.messages.saturating_add(messages);
        entry.recent = entry.recent.saturating_add(messages);
        entry.last_at = wall;
    }

    #[cold]
    fn add_first(&mut self, cause: Cause, messages: u64, wall: u64) {
        self.0.push(LostTo {
            cause,
            messages,
            recent: messages,
            acknowledged_late: 0,
            last_at: wall,
            origin_created: None,
        });
    }

    /// Whether the sequences reused by the origin created at `created` have already been counted.
    pub fn has_counted_reuse(&self, created: Time) -> bool {
        self.0
            .iter()
            .any(|lost| lost.origin_created == Some(created))
    }

    /// Records that the latest `Cause::Origin` loss covers the sequences reused by the origin
    /// created at `created`.
    pub fn mark_reuse(&mut self, created: Time) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.cause == Cause::Origin) {
            entry.origin_created = Some(created);
        }
    }

    /// Records an ack for a message that was already counted as lost.
    pub fn acknowledge_late(&mut self, cause: Cause) {
        if let Some(entry) = self.0.iter_mut().find(|entry| entry.cause == cause) {
            entry.acknowledged_late = entry.recent.min(entry.acknowledged_late + 1);
        }
    }
}

/// The kinds of operation for which occasional failures are normal, as long as other attempts
/// succeed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Attempt {
    Publish,
    /// A request that inspects, creates or changes a consumer.
    ConsumerRequest,
}

/// A stream's counts of successes and expected failures, indexed by [`Attempt`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Attempts {
    pub succeeded: [u64; 2],
    pub failed: [u64; 2],
}

impl Attempts {
    #[inline]
    pub fn record_success(&mut self, attempt: Attempt, count: u64) {
        self.succeeded[attempt as usize] += count;
    }

    pub fn record_failure(&mut self, attempt: Attempt, count: u64) {
        self.failed[attempt as usize] += count;
    }
}

/// A stream's message counts. Invariant: `held_at_start + accepted` equals `held` plus the total of
/// `removed`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct StreamLedger {
    pub since: Time,
    pub held_at_start: u64,
    pub accepted: u64,
    pub held: u64,
    pub removed: CauseCounts,
    /// Duplicate publishes, which were acked with the sequence of the earlier message.
    pub duplicates: u64,
    /// Origin sequences that an unfiltered mirror or source did not receive.
    pub skipped: u64,
    pub lost: LostWork,
    #[serde(skip)]
    pub attempts: Attempts,
}

/// A consumer's message counts. Invariant: `messages` is the sum of the fields from `acknowledged`
/// to `waiting`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ConsumerLedger {
    pub since: Time,
    /// All messages that the consumer was meant to receive.
    pub messages: u64,
    /// If the consumer uses no acks, this counts the delivered messages.
    pub acknowledged: u64,
    pub terminated: u64,
    pub given_up: u64,
    /// Removed from the stream before the consumer finished them.
    pub removed: CauseCounts,
    /// Skipped because of a reset or a filter change.
    pub skipped: u64,
    pub pending: u64,
    pub waiting: u64,
    /// Includes redeliveries.
    pub deliveries: u64,
    pub redeliveries: u64,
    pub lost: LostWork,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::json;

    const DAY: u64 = 86_400_000_000_000;

    #[test]
    fn each_cause_has_its_own_count() {
        let places = Cause::ALL.map(|cause| cause as usize);
        assert!(places.into_iter().eq(0..Cause::ALL.len()));
    }

    #[test]
    fn a_loss_after_a_quiet_day_is_counted_apart_from_the_earlier_ones() {
        let mut lost = LostWork::default();
        lost.add(Cause::MaxAge, 1000, DAY);
        lost.add(Cause::MaxAge, 5, 2 * DAY - 1);
        assert_eq!(
            (lost.entries()[0].messages, lost.entries()[0].recent),
            (1005, 1005)
        );

        lost.add(Cause::MaxAge, 2, 3 * DAY);
        assert_eq!(
            (lost.entries()[0].messages, lost.entries()[0].recent),
            (1007, 2)
        );
    }

    #[test]
    fn lost_work_has_this_state() {
        let state =
            br#"[{"cause":"max_msgs","messages":7,"recent":7,"last_at":"1970-01-02T00:00:00Z"}]"#;
        let mut lost = LostWork::default();
        lost.add(Cause::MaxMsgs, 7, DAY);
        assert_eq!(json::write(&lost), state);
        assert_eq!(LostWork::read(state), Some(lost));
        assert_eq!(LostWork::read(&state[..20]), None);
    }
}
