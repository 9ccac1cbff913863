//! What is wrong with a stream or a consumer. Pure.

use super::rules::{NEAR_PERCENT, Trouble, percent};
use trunkline_jetstream::api::{ConsumerInfo, StreamInfo};
use trunkline_jetstream::config::{Discard, Retention};
use trunkline_jetstream::consumer::Stall;

/// From here on, the next message hardly fits.
const FULL_PERCENT: u64 = 99;

/// The part of its nearest limit that a stream uses, in percent.
pub(super) fn fullness(info: &StreamInfo) -> Option<u64> {
    let (config, state) = (&info.config, &info.state);
    percent(state.messages, config.max_msgs).max(percent(state.bytes, config.max_bytes))
}

/// `why` is the rest of a sentence about the stream.
pub(super) fn unhealthy(why: &str) -> Trouble {
    match why.starts_with("is not current") {
        true => Trouble::warning("replica_behind", why),
        false => Trouble::critical("stream_offline", why),
    }
}

/// The worst trouble of a stream. `why` it is unhealthy, if it is.
pub(crate) fn of_stream(info: &StreamInfo, why: Option<&str>) -> Option<Trouble> {
    let found = [
        leaderless(info),
        why.map(unhealthy),
        full(info),
        degraded(info),
        cut_off(info),
    ];
    found
        .into_iter()
        .flatten()
        .min_by_key(|trouble| trouble.level)
}

fn leaderless(info: &StreamInfo) -> Option<Trouble> {
    let cluster = info.cluster.as_ref()?;
    let is_leaderless = cluster.leader.is_empty() && !cluster.replicas.is_empty();
    is_leaderless.then(|| Trouble::critical("no_leader", "has no leader, and takes no messages"))
}

fn cut_off(info: &StreamInfo) -> Option<Trouble> {
    let mut origins = info.mirror.as_deref().into_iter().chain(&info.sources);
    let (name, error) = origins.find_map(|origin| Some((&origin.name, origin.error.as_ref()?)))?;
    Some(Trouble::warning(
        "origin_down",
        format!("cannot copy from {name}: {}", error.description),
    ))
}

fn degraded(info: &StreamInfo) -> Option<Trouble> {
    let peers = info.cluster.iter().flat_map(|cluster| &cluster.replicas);
    let names: Vec<&str> = peers
        .filter(|peer| peer.offline)
        .map(|peer| &*peer.name)
        .collect();
    let text = || format!("lacks its replica on {}", names.join(", "));
    (!names.is_empty()).then(|| Trouble::warning("replica_missing", text()))
}

/// A log that drops its oldest messages is meant to be at its limit.
fn full(info: &StreamInfo) -> Option<Trouble> {
    let effect = match (info.config.discard, info.config.retention) {
        _ if info.config.sealed => return None,
        (Discard::New, _) => "refuses new messages",
        (_, Retention::Limits) => return None,
        _ => "drops messages that are not handled",
    };
    Some(match fullness(info).filter(|used| *used >= NEAR_PERCENT)? {
        FULL_PERCENT.. => Trouble::critical("stream_full", format!("is full, and {effect}")),
        used => Trouble::warning(
            "stream_full",
            format!("is {used} % full; at its limit it {effect}"),
        ),
    })
}

/// A log at its limit, with a consumer that still needs the oldest tenth of it.
pub(crate) fn overtaking(info: &StreamInfo, consumers: &[ConsumerInfo]) -> Option<Trouble> {
    let (config, state) = (&info.config, &info.state);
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
    Some(Trouble::warning("stream_full", text))
}

fn messages(count: u64) -> String {
    format!("{count} message{}", if count == 1 { "" } else { "s" })
}

pub(crate) fn of_consumer(info: &ConsumerInfo) -> Option<Trouble> {
    let (left, unacked) = (info.num_pending, info.num_ack_pending);
    Some(match info.stall.as_ref()? {
        Stall::Paused => {
            Trouble::warning("paused", format!("is paused, with {} left", messages(left)))
        }
        Stall::NoClient => {
            let lack = if info.config.is_push() {
                "subscribes"
            } else {
                "pulls"
            };
            Trouble::warning(
                "no_client",
                format!(
                    "has no client that {lack}, with {} left",
                    messages(left + unacked as u64)
                ),
            )
        }
        Stall::AckPending => Trouble::critical(
            "max_ack_pending",
            format!(
                "has reached max_ack_pending: {} without an ack, and {left} more left",
                messages(unacked as u64)
            ),
        ),
        Stall::Redelivering => Trouble::critical(
            "redelivering",
            format!(
                "delivers {} again and again, and gets no ack",
                messages(info.num_redelivered)
            ),
        ),
        Stall::DeadLetters(why) => Trouble::critical(
            "dead_letters",
            format!("cannot store its dead letters: {why}"),
        ),
    })
}
