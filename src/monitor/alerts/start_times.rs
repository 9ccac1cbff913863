//! When each active alert started.
//!
//! The time comes from stored data where that has one. Otherwise it is when this server first saw
//! the alert, which is only an upper bound if it has just begun to watch the alert's subject.

use super::rules::Alert;
use super::snapshot::Snapshot;
use crate::context::MonitorContext;
use crate::go_json::Time;
use std::cell::LazyCell;
use std::collections::HashMap;
use std::time::{Duration, SystemTime};
use trunkline_base::clock::MonoTime;
use trunkline_jetstream::json;

/// How long after a start or an election an older problem may take to raise its alert again.
const DETECTION_TIME: Duration = Duration::from_secs(120);

/// The start of each active alert, by its key.
#[derive(Debug, Default)]
pub(super) struct StartTimes(HashMap<String, Start>);

#[derive(Clone, Copy, Debug)]
struct Start {
    at: SystemTime,
    is_upper_bound: bool,
}

pub(super) fn system_time(time: json::Time) -> SystemTime {
    SystemTime::UNIX_EPOCH + Duration::from_nanos(time.nanos().try_into().unwrap_or(0))
}

impl StartTimes {
    /// Sets the start of every alert, and forgets the alerts that have ended.
    pub(super) fn apply(
        &mut self,
        alerts: &mut [Alert],
        context: &MonitorContext,
        snapshot: &Snapshot,
    ) {
        let now = context.now();
        let server_started_at = context.time_of_day(MonoTime::ZERO);
        let streams = LazyCell::new(|| {
            let streams = snapshot.streams.iter().map(|row| &row.data);
            streams
                .map(|stream| ([&*stream.account, &*stream.name], stream))
                .collect::<HashMap<_, _>>()
        });

        let previous = std::mem::take(&mut self.0);
        for alert in alerts {
            let key = alert.key();
            let start = previous.get(&key).copied().unwrap_or_else(|| {
                let mut watched_since = server_started_at;
                let mut is_older = true;
                if let Some(stream) = streams.get(&[&*alert.account, &*alert.stream]) {
                    let elected_at = stream.leader_since.map(system_time);
                    watched_since = watched_since.max(elected_at.unwrap_or(watched_since));
                    is_older = system_time(stream.created) < watched_since;
                }

                // Failures are counted in memory, so their alerts start again.
                let may_be_inherited =
                    is_older && now < watched_since + DETECTION_TIME && alert.failure.is_empty();
                Start {
                    at: alert.active_at.unwrap_or(now).min(now),
                    is_upper_bound: may_be_inherited && alert.active_at.is_none(),
                }
            });
            self.0.insert(key, start);

            alert.started_at = alert.started_at.or(alert.since);
            if alert.started_at.is_none() {
                alert.started_at = Some(Time(start.at));
                alert.started_before = start.is_upper_bound;
            }
        }
    }
}
