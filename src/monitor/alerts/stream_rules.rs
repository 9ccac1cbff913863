//! Alerts for streams and consumers. Performs no I/O.

use super::dead_letters::DeadLetters;
use super::rules::{Alert, Level, NEAR_PERCENT, percent};
use crate::events::pluralize;
use crate::go_json::uptime;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::subject::intersection;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::extensions::{
    CONSUMER_EXTENSIONS, EXPECTED_LOSSES_KEY, ORDER_KEY, STREAM_EXTENSIONS, is_enabled,
};
use trunkline_jetstream::config::filling::RECORD_NAME;
use trunkline_jetstream::config::{Discard, Retention, StreamConfig};
use trunkline_jetstream::consumer::Stall;
use trunkline_jetstream::host::Unhealthy;
use trunkline_jetstream::json::Time;
use trunkline_jetstream::ledger::{Cause, LostTo};
use trunkline_log::{Loss, LossCause};

/// The usage at which a stream counts as full, since the next message will hardly fit.
const FULL_PERCENT: u64 = 99;
/// The number of unacknowledged deliveries at which redelivery becomes critical, unless the user
/// has planned for it.
const CRITICAL_DELIVERY_COUNT: u32 = 5;
/// The grace period in which an application may publish its first jobs before it creates their
/// consumer.
const UNCLAIMED_GRACE_PERIOD: Duration = Duration::from_secs(60);

/// How far a stream's last timestamp may be ahead of the clock. A smaller lead ends by itself
/// before an operator could act.
const TIMESTAMP_LEAD_MAX: Duration = Duration::from_secs(60);

/// The lag in entries at which a replica counts as behind. A busy replica normally has a few dozen
/// in flight.
const LAG_MIN: u64 = 200;
/// Maximum number of filter-to-subject comparisons for one consumer. If more are needed, its
/// filters are not checked.
const COMPARISONS_MAX: usize = 10_000;

/// The percentage used of a stream's nearest limit.
pub(super) fn percent_full(info: &StreamInfo) -> Option<u64> {
    let config = &info.config;
    let state = &info.state;
    percent(state.messages, config.max_msgs).max(percent(state.bytes, config.max_bytes))
}

/// The alert for an unhealthy stream. `replica_info` is its state on the server named
/// `server_name`.
pub(super) fn unhealthy(
    reason: &Unhealthy,
    server_name: &str,
    replica_info: Option<&StreamInfo>,
) -> Alert {
    match reason {
        Unhealthy::NotCurrent(_) => Alert {
            server: server_name.to_owned(),
            reached: Some(replica_info.map_or(0, |info| info.state.last_seq)),
            ..Alert::warning("replica_behind", reason.to_string())
                .about(format!("Server {server_name}"))
        },
        Unhealthy::Unavailable(reason) => Alert::critical("stream_offline", reason),
    }
}

/// The alerts of a stream, most severe first. They include `unhealthy`, if it is given.
pub fn stream_alerts(
    info: &StreamInfo,
    unhealthy: Option<Alert>,
    consumers: &[ConsumerInfo],
) -> Vec<Alert> {
    // The statistics of a stream that is not running are meaningless.
    let offline = unhealthy
        .clone()
        .filter(|alert| alert.level == Level::Critical);
    if let Some(alert) = leaderless_alert(info).or(offline) {
        return [alert].into_iter().chain(lost(info)).collect();
    }

    if info.config.is_filling() {
        let text = if info.config.name == RECORD_NAME {
            "has the record of an unfinished migration"
        } else {
            "is being filled by a migration, and serves no client until the cut-over"
        };
        let alerts = [
            unhealthy,
            lost(info),
            missing_replica_alert(info),
            Some(Alert::warning("filling", text)),
        ];
        return alerts.into_iter().flatten().collect();
    }

    let losses_intended = is_enabled(&info.config.metadata, EXPECTED_LOSSES_KEY);
    let consumers = if losses_intended { &[] } else { consumers };
    let age_alert = consumers
        .iter()
        .filter(|consumer| consumer.config.is_durable())
        .find_map(|consumer| max_age_alert(info, consumer));
    let alerts = [
        unhealthy,
        lost(info).or_else(|| damaged_files(info)),
        stream_full_alert(info).or_else(|| size_limit_alert(info, consumers)),
        missing_replica_alert(info).or_else(|| unplaced_replica_alert(info)),
        lagging_replica_alert(info),
        origin_down_alert(info),
        future_timestamp_alert(info),
        age_alert,
        STREAM_EXTENSIONS
            .warning(&info.config.metadata)
            .map(metadata_alert),
    ];
    let mut alerts: Vec<Alert> = alerts.into_iter().flatten().collect();
    alerts.sort_cold_by_key(|alert| alert.level);
    alerts
}

fn leaderless_alert(info: &StreamInfo) -> Option<Alert> {
    let cluster = info.cluster.as_ref()?;
    let is_leaderless = cluster.leader.is_empty() && !cluster.replicas.is_empty();
    let offline = cluster.replicas.iter().find(|peer| peer.offline);
    is_leaderless.then(|| Alert {
        cause: offline.map(|peer| peer.name.clone()).unwrap_or_default(),
        ..Alert::critical("no_leader", "has no leader, and cannot accept messages")
    })
}

/// The alert for `count` streams whose account has no JetStream. It is attached to the first of
/// them.
pub(super) fn unserved_alert(count: u64, server: &str) -> Alert {
    let others = match count {
        1 => String::new(),
        _ => format!(", with {}", pluralize(count - 1, "other stream")),
    };
    let text = format!(
        "is not loaded on server {server}{others}: its account has no JetStream there, so no \
         client can reach it"
    );
    Alert::warning("stream_left_out", text)
}

/// The alert for messages that were lost to a power cut, damaged files or a failure of replication.
fn lost(info: &StreamInfo) -> Option<Alert> {
    let lost = info.state.lost.as_ref()?;
    let losses = info.state.losses.all();
    let now_nanos = info.time.nanos().try_into().unwrap_or(0);
    // Damaged files remain an alert until they are repaired or removed.
    let is_shown = |entry: &&Loss| {
        entry.is_recent(now_nanos) || lost.bytes > 0 && entry.cause == LossCause::Damage
    };
    let newest = losses.iter().rfind(is_shown)?;

    let cause = match newest.cause {
        LossCause::PowerCut => "power was lost before they were synced",
        LossCause::Damage if lost.bytes > 0 => "its files were damaged",
        LossCause::Damage => "its files were damaged or missing",
        LossCause::LostMajority if info.config.num_replicas == 1 => {
            "its server was lost, or could not confirm that its log was complete"
        }
        LossCause::LostMajority | LossCause::Uncommitted => {
            "a majority of its replicas could not confirm that their logs were complete"
        }
        LossCause::Fork => "a replica had a divergent history",
    };
    let first = losses
        .iter()
        .filter(is_shown)
        .filter(|entry| {
            entry.cause == newest.cause
                || (entry.cause, newest.cause) == (LossCause::Uncommitted, LossCause::LostMajority)
        })
        .map(|entry| entry.sequences.start())
        .min()?;

    let text = if newest.cause.is_unconfirmed() {
        format!("may have lost messages from sequence {first} on: {cause}")
    } else {
        format!("reports lost messages, starting at sequence {first}: {cause}")
    };
    let last_loss = format!(
        "{}-{}-{}",
        info.created.nanos(),
        losses.len(),
        newest.sequences.end()
    );
    Some(Alert {
        last_loss,
        ..Alert::critical("messages_lost", text)
    })
}

/// The alert for damage that has cost no message, and so has hit other records.
fn damaged_files(info: &StreamInfo) -> Option<Alert> {
    let bytes = info.state.lost.as_ref()?.bytes;
    if bytes == 0 {
        return None;
    }
    let damage = pluralize(bytes, "damaged byte");
    let text = format!("has {damage} in its files, so removed messages may have come back");
    Some(Alert::warning("damaged_files", text))
}

fn origin_down_alert(info: &StreamInfo) -> Option<Alert> {
    let origins = info.mirror.as_deref().into_iter().chain(&info.sources);
    let mut failing = origins.filter_map(|origin| Some((&origin.name, origin.error.as_ref()?)));
    let (name, error) = failing.next()?;
    let others = match failing.count() {
        0 => String::new(),
        count => format!(" and {}", pluralize(count as u64, "other origin")),
    };
    let text = format!("cannot copy from {name}{others}: {}", error.description);
    Some(Alert::warning("origin_down", text))
}

/// The alert for a stream that was timestamped by a clock that was ahead. Timestamps never
/// decrease, so its new messages inherit that time.
fn future_timestamp_alert(info: &StreamInfo) -> Option<Alert> {
    let lead = age(info.time, info.state.last_time);
    if lead <= TIMESTAMP_LEAD_MAX {
        return None;
    }

    let text = format!(
        "has timestamps that are {} ahead of the clock: until then, its new messages get that \
         time, and do not expire",
        uptime(lead)
    );
    Some(Alert::warning("clock_skew", text))
}

fn missing_replica_alert(info: &StreamInfo) -> Option<Alert> {
    let peers = info.cluster.iter().flat_map(|cluster| &cluster.replicas);
    let names: Vec<&str> = peers
        .filter(|peer| peer.offline)
        .map(|peer| &*peer.name)
        .collect();
    let first = names.first()?;

    let text = format!("is missing its replica on {}", names.join(", "));
    Some(Alert {
        cause: (*first).to_owned(),
        ..Alert::warning("replica_missing", text)
    })
}

/// The alert for a stream that has fewer servers than `num_replicas`, as after an evacuation
/// without a spare server.
fn unplaced_replica_alert(info: &StreamInfo) -> Option<Alert> {
    let cluster = info.cluster.as_ref()?;
    let placed = cluster.replicas.len() + 1;
    let wanted = usize::try_from(info.config.num_replicas).ok()?;
    if cluster.leader.is_empty() || placed >= wanted {
        return None;
    }

    let text = format!("has {placed} of its {wanted} replicas: no other server can take one");
    Some(Alert::warning("replica_missing", text))
}

/// The leader's alert for its most lagging replica. The leader stops sending to a replica that
/// accepts nothing, so that replica cannot know its own lag.
fn lagging_replica_alert(info: &StreamInfo) -> Option<Alert> {
    let peers = info.cluster.iter().flat_map(|cluster| &cluster.replicas);
    let lagging = peers.filter(|peer| !peer.offline && peer.lag >= LAG_MIN);
    let slowest = lagging.max_by_key(|peer| peer.lag)?;
    let text = format!(
        "is not current: it is {} entries behind its leader's log",
        slowest.lag
    );
    Some(Alert {
        server: slowest.name.clone(),
        ..Alert::warning("replica_behind", text).about(format!("Server {}", slowest.name))
    })
}

/// The alert for a stream that is full or nearly so. A limits-based stream that discards old
/// messages is meant to be at its limit.
fn stream_full_alert(info: &StreamInfo) -> Option<Alert> {
    let config = &info.config;
    let used = percent_full(info)?;
    if config.sealed || used < NEAR_PERCENT {
        return None;
    }

    let losses_intended = is_enabled(&config.metadata, EXPECTED_LOSSES_KEY);
    let effect = if config.discard == Discard::New {
        "rejects new messages"
    } else if config.retention == Retention::Limits || losses_intended {
        return None;
    } else {
        "drops unprocessed messages"
    };

    if used >= FULL_PERCENT {
        return Some(Alert::critical(
            "stream_full",
            format!("is full, and {effect}"),
        ));
    }
    let text = format!("is {used} % full; at its limit it {effect}");
    Some(Alert::warning("stream_full", text))
}

/// The alert for when the oldest message that a consumer needs is close to `max_age`.
fn max_age_alert(info: &StreamInfo, consumer: &ConsumerInfo) -> Option<Alert> {
    let max_age = Some(info.config.max_age.duration()).filter(|age| !age.is_zero())?;
    if consumer.backlog_age? < max_age - max_age / 10 {
        return None;
    }

    let name = &consumer.name;
    let limit = GoDuration(max_age);
    let text = format!(
        "is about to remove messages that consumer {name} has not processed: its max_age is {limit}"
    );
    Some(Alert {
        overtaken: name.clone(),
        ..Alert::warning("max_age", text)
    })
}

fn age(then: Time, now: Time) -> Duration {
    Duration::from_nanos(u64::try_from(now.nanos().saturating_sub(then.nanos())).unwrap_or(0))
}

/// The alert for dead letters that no consumer has processed.
pub(super) fn dead_letter_alert(info: &StreamInfo, letters: &[DeadLetters]) -> Option<Alert> {
    let unhandled = letters.iter().filter(|entry| !entry.is_handled);
    let oldest = unhandled.clone().map(|entry| entry.stored.oldest).min()?;
    let is_exact = unhandled.clone().all(|entry| entry.stored.is_exact);
    let count: u64 = unhandled.map(|entry| entry.stored.messages).sum();
    let text = format!(
        "holds {}{}, the oldest for {}",
        if is_exact { "" } else { "up to " },
        pluralize(count.min(info.state.messages), "dead letter"),
        uptime(age(oldest, info.time))
    );
    Some(Alert {
        active_at: Some(super::start_times::system_time(oldest)),
        ..Alert::warning("letters_waiting", text)
    })
}

/// The alert for a stream near its size limit, with a consumer that has not read the oldest tenth
/// of the stream's messages.
fn size_limit_alert(info: &StreamInfo, consumers: &[ConsumerInfo]) -> Option<Alert> {
    let config = &info.config;
    let state = &info.state;
    if config.discard == Discard::New || config.sealed || percent_full(info) < Some(NEAR_PERCENT) {
        return None;
    }

    let span = state.last_seq.saturating_sub(state.first_seq);
    let oldest_tenth_end = state.first_seq.saturating_add(span / 10);
    let behind = consumers.iter().find(|consumer| {
        consumer.config.is_durable()
            && consumer.num_pending > 0
            && consumer.last_delivered() <= oldest_tenth_end
    })?;

    let name = &behind.name;
    let text =
        format!("is near its limit, where it drops messages that consumer {name} has not read");
    Some(Alert {
        overtaken: name.clone(),
        ..Alert::warning("stream_full", text)
    })
}

fn metadata_alert(text: String) -> Alert {
    Alert::warning("metadata", text)
}

fn messages(count: u64) -> String {
    pluralize(count, "message")
}

/// Whether the stream can store subjects other than its configured ones.
fn has_foreign_subjects(config: &StreamConfig) -> bool {
    config.mirror.is_some() || !config.sources.is_empty() || config.subject_transform.is_some()
}

fn can_match(pattern: &str, config: &StreamConfig) -> bool {
    let overlaps =
        |subject: &String| intersection(pattern.as_bytes(), subject.as_bytes()).is_some();
    config.subjects.iter().any(overlaps)
}

/// The alert for a filter that cannot match any subject of the stream. nats-server accepts such a
/// filter, so this is the only sign of it.
fn unmatched_filter_alert(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Alert> {
    let config = &stream.config;
    // A stream whose subjects have changed may still hold matching messages.
    let may_have_matches = has_foreign_subjects(config) || consumer.num_pending > 0;
    let filters = consumer.config.filters();
    if may_have_matches || filters.clone().count() * config.subjects.len() > COMPARISONS_MAX {
        return None;
    }

    let mut unmatched = filters.filter(|filter| !can_match(filter, config));
    let text = format!(
        "has the filter {}, which no subject of its stream can match",
        unmatched.next()?
    );
    Some(Alert::warning("filter_unmatched", text))
}

/// The alert for a `trunkline.order_by` pattern that can match no message.
fn unmatched_order_alert(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Alert> {
    let pattern = &consumer.order_by.as_ref()?.pattern;
    if !pattern.contains('*') {
        // Without a wildcard, the whole subject is the key.
        return None;
    }

    let overlaps = |filter: &str| intersection(pattern.as_bytes(), filter.as_bytes()).is_some();
    let mut filters = consumer.config.filters().peekable();
    let detail = if filters.peek().is_some() && !filters.any(overlaps) {
        "none of its filters"
    } else if !has_foreign_subjects(&stream.config) && !can_match(pattern, &stream.config) {
        "no subject of its stream"
    } else {
        return None;
    };

    let text =
        format!("does not order messages: its {ORDER_KEY} is {pattern}, which matches {detail}");
    Some(metadata_alert(text))
}

/// The alert for a consumer that skips new messages, because its start sequence is still ahead of
/// the stream.
fn starts_ahead_alert(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Alert> {
    let start = consumer.config.opt_start_seq;
    let last = stream.state.last_seq;
    (start.saturating_sub(1) > last && stream.state.last_time > consumer.created).then(|| {
        let text =
            format!("is skipping new messages: it starts at {start}, and its stream is at {last}");
        Alert::warning("starts_ahead", text)
    })
}

/// The sequence of a work queue's first job, if it has waited for a while and no consumer will
/// receive it.
pub(super) fn first_unclaimed(info: &StreamInfo, consumers: &[ConsumerInfo]) -> Option<u64> {
    let state = &info.state;
    let is_past_first = |consumer: &ConsumerInfo| {
        consumer.num_pending + consumer.num_ack_pending as u64 == 0
            || consumer.ack_floor.stream_seq >= state.first_seq
    };
    // Jobs that were given up have their own alert.
    let may_include_first = |lost: &LostTo| {
        lost.cause == Cause::MaxDeliver && Time::since_epoch(lost.last_at) >= state.first_time
    };
    let may_have_given_up = |consumer: &ConsumerInfo| {
        consumer
            .ledger
            .as_ref()
            .is_none_or(|entry| entry.lost.entries().iter().any(may_include_first))
    };

    let is_unclaimed = info.config.retention == Retention::WorkQueue
        && !info.config.allow_msg_schedules
        && state.messages > 0
        && age(state.first_time, info.time) >= UNCLAIMED_GRACE_PERIOD
        && consumers
            .iter()
            .all(|consumer| is_past_first(consumer) && !may_have_given_up(consumer));
    is_unclaimed.then_some(state.first_seq)
}

pub(super) fn unclaimed_alert(sequence: u64) -> Alert {
    Alert {
        sequence: Some(sequence),
        ..Alert::warning("unclaimed", "has jobs that no consumer will get")
    }
}

pub(crate) fn consumer_alert(stream: &StreamInfo, info: &ConsumerInfo) -> Option<Alert> {
    let pending = info.num_pending;
    let unacked = info.num_ack_pending;
    let Some(stall) = &info.stall else {
        return CONSUMER_EXTENSIONS
            .warning(&info.config.metadata)
            .map(metadata_alert)
            .or_else(|| unmatched_filter_alert(stream, info))
            .or_else(|| unmatched_order_alert(stream, info))
            .or_else(|| starts_ahead_alert(stream, info));
    };

    let mut alert = match stall {
        Stall::Paused => Alert::warning(
            "paused",
            format!("is paused, with {} left", messages(pending)),
        ),
        Stall::Forbidden(reason) => Alert::warning("paused", format!("is stopped: {reason}")),
        // Client libraries routinely abandon ephemeral consumers, and the server deletes them.
        Stall::NoClient if !info.config.is_durable() => return None,
        Stall::NoClient => {
            let detail = match (info.config.is_push(), &*info.config.deliver_group) {
                (false, _) => "active pull request".to_owned(),
                (true, "") => "subscriber".to_owned(),
                (true, group) => format!("subscriber in the queue group {group}"),
            };
            let left = messages(pending + unacked as u64);
            Alert::warning("no_client", format!("has no {detail}, with {left} left"))
        }
        Stall::FlowControl => {
            let left = messages(pending);
            let text = format!("is getting no flow control responses, with {left} left");
            Alert::warning("flow_control", text)
        }
        Stall::AckPending => {
            let text = format!(
                "has reached max_ack_pending: {} awaiting an ack, and {pending} not yet delivered",
                messages(unacked as u64)
            );
            Alert::critical("max_ack_pending", text)
        }
        Stall::Redelivering {
            deliveries,
            is_expected,
        } => {
            let count = messages(info.num_redelivered);
            let text = format!("keeps redelivering {count} without receiving an ack");
            if *deliveries >= CRITICAL_DELIVERY_COUNT && !is_expected {
                Alert::critical("redelivering", text)
            } else {
                Alert::warning("redelivering", text)
            }
        }
        Stall::DeadLetters(reason) => Alert::critical(
            "dead_letters",
            format!("cannot store its dead letters: {reason}"),
        ),
        Stall::AckFloor { deliveries } => Alert::warning(
            "ack_floor",
            format!(
                "has received no ack for message {} after {deliveries} {}, so its ack floor is not \
                 advancing",
                info.first_pending?,
                if *deliveries == 1 {
                    "delivery"
                } else {
                    "deliveries"
                }
            ),
        ),
    };

    if *stall != Stall::Paused {
        alert.sequence = info.first_pending;
    }
    Some(alert)
}
