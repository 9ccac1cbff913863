//! Alerts for streams and consumers. Performs no I/O.

use super::letters::Letters;
use super::rules::{Level, NEAR_PERCENT, Trouble, percent, some};
use crate::go_json::uptime;
use std::time::Duration;
use trunkline_base::cold::SortCold;
use trunkline_base::subject::intersection;
use trunkline_configuration::config::duration::GoDuration;
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::extensions::{
    MEANT_LOSSES_KEY, OF_CONSUMERS, OF_STREAMS, ORDER_KEY, is_on,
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
const DELIVERIES_CRITICAL: u32 = 5;
/// The grace period in which an application may publish its first jobs before it creates their
/// consumer.
const UNCLAIMED_FOR: Duration = Duration::from_secs(60);

/// The lag in entries at which a replica counts as behind. A busy replica normally has a few dozen
/// in flight.
const LAG_MIN: u64 = 200;
/// Maximum number of filter-to-subject comparisons for one consumer. If more are needed, its
/// filters are not checked.
const COMPARISONS_MAX: usize = 10_000;

/// The percentage used of a stream's nearest limit.
pub(super) fn fullness(info: &StreamInfo) -> Option<u64> {
    let config = &info.config;
    let state = &info.state;
    percent(state.messages, config.max_msgs).max(percent(state.bytes, config.max_bytes))
}

/// The alert for an unhealthy stream. `replica_info` is its state on the server named
/// `server_name`.
pub(super) fn unhealthy(why: &Unhealthy, own: &str, replica: Option<&StreamInfo>) -> Trouble {
    match why {
        Unhealthy::NotCurrent(_) => Trouble {
            server: own.to_owned(),
            reached: Some(replica.map_or(0, |info| info.state.last_seq)),
            ..Trouble::warning("replica_behind", why.to_string()).about(format!("Server {own}"))
        },
        Unhealthy::Unavailable(why) => Trouble::critical("stream_offline", why),
    }
}

/// The alerts of a stream, most severe first. They include `unhealthy`, if it is given.
pub fn of_stream(
    info: &StreamInfo,
    unhealthy: Option<Trouble>,
    consumers: &[ConsumerInfo],
) -> Vec<Trouble> {
    // The statistics of a stream that is not running are meaningless.
    let offline = unhealthy.clone().filter(|one| one.level == Level::Critical);
    if let Some(trouble) = leaderless(info).or(offline) {
        return [trouble].into_iter().chain(lost(info)).collect();
    }
    if info.config.is_filling() {
        let text = if info.config.name == RECORD_NAME {
            "has the record of an unfinished migration"
        } else {
            "is being filled by a migration, and serves no client until the cut-over"
        };
        let found = [
            unhealthy,
            lost(info),
            degraded(info),
            Some(Trouble::warning("filling", text)),
        ];
        return found.into_iter().flatten().collect();
    }
    let are_losses_meant = is_on(&info.config.metadata, MEANT_LOSSES_KEY);
    let consumers = if are_losses_meant { &[] } else { consumers };
    let durable = consumers.iter().filter(|one| one.config.is_durable());
    let by_age = durable
        .into_iter()
        .find_map(|one| overtaking_by_age(info, one));
    let found = [
        unhealthy,
        lost(info),
        full(info).or_else(|| overtaking_by_size(info, consumers)),
        degraded(info),
        trailing(info),
        cut_off(info),
        by_age,
        OF_STREAMS.warning(&info.config.metadata).map(of_metadata),
    ];
    let mut found: Vec<Trouble> = found.into_iter().flatten().collect();
    found.sort_cold_by_key(|trouble| trouble.level);
    found
}

fn leaderless(info: &StreamInfo) -> Option<Trouble> {
    let cluster = info.cluster.as_ref()?;
    let is_leaderless = cluster.leader.is_empty() && !cluster.replicas.is_empty();
    let offline = cluster.replicas.iter().find(|peer| peer.offline);
    is_leaderless.then(|| Trouble {
        cause: offline.map(|peer| peer.name.clone()).unwrap_or_default(),
        ..Trouble::critical("no_leader", "has no leader, and cannot accept messages")
    })
}

/// The alert for `count` streams whose account has no JetStream. It is attached to the first of
/// them.
pub(super) fn unserved(count: u64, server: &str) -> Trouble {
    let others = match count {
        1 => String::new(),
        _ => format!(", with {}", some(count - 1, "other stream")),
    };
    let text = format!(
        "is not loaded on server {server}{others}: its account has no JetStream there, so no \
         client can reach it"
    );
    Trouble::warning("stream_left_out", text)
}

/// The alert for messages that were lost to a power cut, damaged files or a failure of replication.
fn lost(info: &StreamInfo) -> Option<Trouble> {
    let lost = info.state.lost.as_ref()?;
    let all = info.state.losses.all();
    let wall = info.time.nanos().try_into().unwrap_or(0);
    // Damaged files remain an alert until they are repaired or removed.
    let is_shown =
        |it: &&Loss| it.is_recent(wall) || lost.bytes > 0 && it.cause == LossCause::Damage;
    let newest = all.iter().rfind(is_shown)?;
    let cause = match newest.cause {
        LossCause::PowerCut => "power was lost before they were synced",
        LossCause::Damage if lost.bytes > 0 => "its files were damaged",
        LossCause::Damage => "its files were damaged or missing",
        LossCause::LostMajority if info.config.num_replicas == 1 => {
            "its server was lost, or could not confirm that its log was complete"
        }
        LossCause::LostMajority => {
            "a majority of its replicas could not confirm that their logs were complete"
        }
        LossCause::Fork => "a replica had a divergent history",
    };
    let first = all
        .iter()
        .filter(is_shown)
        .filter(|it| it.cause == newest.cause)
        .map(|it| it.sequences.start())
        .min()?;
    let text = if newest.cause.is_only_possible() {
        format!("may have lost messages from {first} on: {cause}")
    } else {
        format!("reports lost messages, the first at {first}: {cause}")
    };
    let last_loss = format!(
        "{}-{}-{}",
        info.created.nanos(),
        all.len(),
        newest.sequences.end()
    );
    Some(Trouble {
        last_loss,
        ..Trouble::critical("messages_lost", text)
    })
}

fn cut_off(info: &StreamInfo) -> Option<Trouble> {
    let origins = info.mirror.as_deref().into_iter().chain(&info.sources);
    let mut failing = origins.filter_map(|origin| Some((&origin.name, origin.error.as_ref()?)));
    let (name, error) = failing.next()?;
    let others = match failing.count() {
        0 => String::new(),
        count => format!(" and {}", some(count as u64, "other origin")),
    };
    let text = format!("cannot copy from {name}{others}: {}", error.description);
    Some(Trouble::warning("origin_down", text))
}

fn degraded(info: &StreamInfo) -> Option<Trouble> {
    let peers = info.cluster.iter().flat_map(|cluster| &cluster.replicas);
    let names: Vec<&str> = peers
        .filter(|peer| peer.offline)
        .map(|peer| &*peer.name)
        .collect();
    let text = || format!("is missing its replica on {}", names.join(", "));
    names.first().map(|first| Trouble {
        cause: (*first).to_owned(),
        ..Trouble::warning("replica_missing", text())
    })
}

/// The leader's alert for its most lagging replica. The leader stops sending to a replica that
/// accepts nothing, so that replica cannot know its own lag.
fn trailing(info: &StreamInfo) -> Option<Trouble> {
    let peers = info.cluster.iter().flat_map(|cluster| &cluster.replicas);
    let behind = peers.filter(|peer| !peer.offline && peer.lag >= LAG_MIN);
    let last = behind.max_by_key(|peer| peer.lag)?;
    let text = format!(
        "is not current: it is {} entries behind its leader's log",
        last.lag
    );
    Some(Trouble {
        server: last.name.clone(),
        ..Trouble::warning("replica_behind", text).about(format!("Server {}", last.name))
    })
}

/// The alert for a stream that is full or nearly so. A limits-based stream that discards old
/// messages is meant to be at its limit.
fn full(info: &StreamInfo) -> Option<Trouble> {
    let effect = match (info.config.discard, info.config.retention) {
        _ if info.config.sealed => return None,
        (Discard::New, _) => "rejects new messages",
        (_, Retention::Limits) => return None,
        _ if is_on(&info.config.metadata, MEANT_LOSSES_KEY) => return None,
        _ => "drops unprocessed messages",
    };
    Some(match fullness(info).filter(|used| *used >= NEAR_PERCENT)? {
        FULL_PERCENT.. => Trouble::critical("stream_full", format!("is full, and {effect}")),
        used => Trouble::warning(
            "stream_full",
            format!("is {used} % full; at its limit it {effect}"),
        ),
    })
}

/// The alert for when the oldest message that a consumer needs is close to `max_age`.
fn overtaking_by_age(info: &StreamInfo, consumer: &ConsumerInfo) -> Option<Trouble> {
    let max_age = Some(info.config.max_age.duration()).filter(|age| !age.is_zero())?;
    if consumer.backlog_age? < max_age - max_age / 10 {
        return None;
    }

    let name = &consumer.name;
    let limit = GoDuration(max_age);
    let text = format!(
        "is about to remove messages that consumer {name} has not processed: its max_age is {limit}"
    );
    Some(Trouble {
        overtaken: name.clone(),
        ..Trouble::warning("max_age", text)
    })
}

fn age(then: Time, now: Time) -> Duration {
    Duration::from_nanos(u64::try_from(now.nanos().saturating_sub(then.nanos())).unwrap_or(0))
}

/// The alert for dead letters that no consumer has processed.
pub(super) fn of_letters(info: &StreamInfo, letters: &[Letters]) -> Option<Trouble> {
    let open = letters.iter().filter(|one| !one.is_handled);
    let oldest = open.clone().map(|one| one.stored.oldest).min()?;
    let is_exact = open.clone().all(|one| one.stored.is_exact);
    let count: u64 = open.map(|one| one.stored.messages).sum();
    let text = format!(
        "holds {}{}, the oldest for {}",
        if is_exact { "" } else { "up to " },
        some(count.min(info.state.messages), "dead letter"),
        uptime(age(oldest, info.time))
    );
    Some(Trouble::warning("letters_waiting", text))
}

/// The alert for a stream near its size limit, with a consumer that has not read the oldest tenth
/// of the stream's messages.
fn overtaking_by_size(info: &StreamInfo, consumers: &[ConsumerInfo]) -> Option<Trouble> {
    let config = &info.config;
    let state = &info.state;
    let is_dropping =
        config.discard != Discard::New && !config.sealed && fullness(info) >= Some(NEAR_PERCENT);
    let oldest = state
        .first_seq
        .saturating_add(state.last_seq.saturating_sub(state.first_seq) / 10);
    let is_behind = |one: &&ConsumerInfo| {
        one.config.is_durable() && one.num_pending > 0 && one.last_delivered() <= oldest
    };
    let name = &consumers
        .iter()
        .find(is_behind)
        .filter(|_| is_dropping)?
        .name;
    let text =
        format!("is near its limit, where it drops messages that consumer {name} has not read");
    Some(Trouble {
        overtaken: name.clone(),
        ..Trouble::warning("stream_full", text)
    })
}

fn of_metadata(text: String) -> Trouble {
    Trouble::warning("metadata", text)
}

fn messages(count: u64) -> String {
    some(count, "message")
}

/// Whether the stream can store subjects other than its configured ones.
fn has_foreign_subjects(config: &StreamConfig) -> bool {
    config.mirror.is_some() || !config.sources.is_empty() || config.subject_transform.is_some()
}

fn can_match(pattern: &str, config: &StreamConfig) -> bool {
    let meets = |subject: &String| intersection(pattern.as_bytes(), subject.as_bytes()).is_some();
    config.subjects.iter().any(meets)
}

/// The alert for a filter that cannot match any subject of the stream. nats-server accepts such a
/// filter, so this is the only sign of it.
fn unmatched_filter(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Trouble> {
    let config = &stream.config;
    // A stream whose subjects have changed may still hold matching messages.
    let has_others = has_foreign_subjects(config) || consumer.num_pending > 0;
    let filters = consumer.config.filters();
    if has_others || filters.clone().count() * config.subjects.len() > COMPARISONS_MAX {
        return None;
    }
    let mut unmatched = filters.filter(|filter| !can_match(filter, config));
    let text = format!(
        "has the filter {}, which no subject of its stream can match",
        unmatched.next()?
    );
    Some(Trouble::warning("filter_unmatched", text))
}

/// The alert for a `trunkline.order_by` pattern that can match no message.
fn unmatched_order(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Trouble> {
    let pattern = &consumer.order_by.as_ref()?.pattern;
    let meets = |filter: &str| intersection(pattern.as_bytes(), filter.as_bytes()).is_some();
    let mut filters = consumer.config.filters().peekable();
    let lack = if !pattern.contains('*') {
        // Without a wildcard, the whole subject is the key.
        return None;
    } else if filters.peek().is_some() && !filters.any(meets) {
        "none of its filters"
    } else if !has_foreign_subjects(&stream.config) && !can_match(pattern, &stream.config) {
        "no subject of its stream"
    } else {
        return None;
    };
    let text =
        format!("does not order messages: its {ORDER_KEY} is {pattern}, which matches {lack}");
    Some(of_metadata(text))
}

/// The alert for a consumer that skips new messages, because its start sequence is still ahead of
/// the stream.
fn starts_ahead(stream: &StreamInfo, consumer: &ConsumerInfo) -> Option<Trouble> {
    let start = consumer.config.opt_start_seq;
    let last = stream.state.last_seq;
    (start.saturating_sub(1) > last && stream.state.last_time > consumer.created).then(|| {
        let text =
            format!("is skipping new messages: it starts at {start}, and its stream is at {last}");
        Trouble::warning("starts_ahead", text)
    })
}

/// The sequence of a work queue's first job, if it has waited for a while and no consumer will
/// receive it.
pub(super) fn first_unclaimed(info: &StreamInfo, consumers: &[ConsumerInfo]) -> Option<u64> {
    let state = &info.state;
    let is_past = |one: &ConsumerInfo| {
        one.num_pending + one.num_ack_pending as u64 == 0
            || one.ack_floor.stream_seq >= state.first_seq
    };
    // Jobs that were given up have their own alert.
    let may_be_first = |lost: &LostTo| {
        lost.cause == Cause::MaxDeliver && Time::since_epoch(lost.last_at) >= state.first_time
    };
    let has_lost = |one: &ConsumerInfo| {
        one.ledger
            .as_ref()
            .is_none_or(|it| it.lost.all().iter().any(may_be_first))
    };
    let is_unclaimed = info.config.retention == Retention::WorkQueue
        && !info.config.allow_msg_schedules
        && state.messages > 0
        && age(state.first_time, info.time) >= UNCLAIMED_FOR
        && consumers.iter().all(|one| is_past(one) && !has_lost(one));
    is_unclaimed.then_some(state.first_seq)
}

pub(super) fn unclaimed(sequence: u64) -> Trouble {
    Trouble {
        sequence: Some(sequence),
        ..Trouble::warning("unclaimed", "has jobs that no consumer will get")
    }
}

pub(crate) fn of_consumer(stream: &StreamInfo, info: &ConsumerInfo) -> Option<Trouble> {
    let left = info.num_pending;
    let unacked = info.num_ack_pending;
    let Some(stall) = &info.stall else {
        let of_settings = OF_CONSUMERS.warning(&info.config.metadata).map(of_metadata);
        return of_settings
            .or_else(|| unmatched_filter(stream, info))
            .or_else(|| unmatched_order(stream, info))
            .or_else(|| starts_ahead(stream, info));
    };
    let trouble = match stall {
        Stall::Paused => {
            Trouble::warning("paused", format!("is paused, with {} left", messages(left)))
        }
        Stall::Forbidden(why) => Trouble::warning("paused", format!("is stopped: {why}")),
        // Client libraries routinely abandon ephemeral consumers, and the server deletes them.
        Stall::NoClient if !info.config.is_durable() => return None,
        Stall::NoClient => {
            let lack = match (info.config.is_push(), &*info.config.deliver_group) {
                (false, _) => "active pull request".to_owned(),
                (true, "") => "subscriber".to_owned(),
                (true, group) => format!("subscriber in the queue group {group}"),
            };
            Trouble::warning(
                "no_client",
                format!(
                    "has no {lack}, with {} left",
                    messages(left + unacked as u64)
                ),
            )
        }
        Stall::FlowControl => Trouble::warning(
            "flow_control",
            format!(
                "is getting no flow control responses, with {} left",
                messages(left)
            ),
        ),
        Stall::AckPending => Trouble::critical(
            "max_ack_pending",
            format!(
                "has reached max_ack_pending: {} without an ack, and {left} more left",
                messages(unacked as u64)
            ),
        ),
        Stall::Redelivering {
            deliveries,
            is_planned,
        } => {
            let count = messages(info.num_redelivered);
            let text = format!("keeps redelivering {count} without receiving an ack");
            if *deliveries >= DELIVERIES_CRITICAL && !is_planned {
                Trouble::critical("redelivering", text)
            } else {
                Trouble::warning("redelivering", text)
            }
        }
        Stall::DeadLetters(why) => Trouble::critical(
            "dead_letters",
            format!("cannot store its dead letters: {why}"),
        ),
        Stall::AckFloor { deliveries } => Trouble::warning(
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
    Some(Trouble {
        sequence: info
            .first_pending
            .filter(|_| info.stall != Some(Stall::Paused)),
        ..trouble
    })
}
