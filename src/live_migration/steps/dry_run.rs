//! `--dry-run`: reports what would be migrated, what blocks the migration, what will differ
//! afterwards, and how long copying will take.

use super::gate;
use super::migration::Migration;
use super::old_side::can_pause;
use super::survey::{Movable, Survey, movable_streams};
use crate::client::{Connection, Delivery};
use crate::copy::{configs, feeds_mirror_or_source, measure_throughput, uses_consumer};
use crate::failure::{Result, none_if_not_found};
use crate::report::{Report, format_bytes, pluralize};
use crate::tasks::{retry, try_all};
use serde_json::json;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;
use trunkline_api::config::{PersistMode, overlap};
use trunkline_api::errors::STREAM_NOT_FOUND;
use trunkline_configuration::config::duration::GoDuration;

/// How long to sample traffic for publishers that do not request an acknowledgement.
const SAMPLE_TIME: Duration = Duration::from_secs(2);
/// Maximum number of messages sampled per subject.
const SAMPLE_MAX: u64 = 100;

pub(super) async fn run(accounts: &[Migration], report: &Report) -> Result<bool> {
    let (surveys, is_clear) = gate::check(accounts, report).await?;
    let futures = accounts
        .iter()
        .zip(&surveys)
        .map(|(migration, survey)| migration.in_account(describe(migration, survey)));
    try_all(futures).await?;

    let seconds = estimate_seconds(accounts, &surveys).await?;
    let streams: usize = surveys.iter().map(|survey| survey.movable.len()).sum();
    let verdict = if is_clear {
        "No blockers found"
    } else {
        "The migration cannot begin yet"
    };
    let text = format!(
        "{verdict}. Copying {} takes about {}",
        pluralize(streams, "stream"),
        GoDuration(Duration::from_secs(seconds)),
    );
    let fields = json!({ "streams": streams, "seconds": seconds, "ready": is_clear });
    report.emit("estimate", text, fields);
    Ok(is_clear)
}

/// Lists an account's streams, with notes on what will differ on the new side.
async fn describe(migration: &Migration, survey: &Survey) -> Result<()> {
    let report = &migration.report;
    let core_subjects = find_core_publishers(migration, &survey.movable).await?;
    for stream in &survey.movable {
        let name = stream.original.name();
        let state = &stream.original.state;
        let consumers = stream.migrated_consumers().count();
        let text = format!(
            "{name}: moves with {}, {} and {}",
            pluralize(state.messages, "message"),
            format_bytes(state.bytes),
            pluralize(consumers, "consumer"),
        );
        let fields = json!({
            "stream": name, "messages": state.messages, "bytes": state.bytes, "consumers": consumers,
        });
        report.emit("stream", text, fields);
        for caveat in caveats(migration, &survey.movable, stream, core_subjects.get(name)) {
            report.emit_for_stream("note", name, caveat);
        }
    }

    for original in &survey.moved {
        report.emit_for_stream("note", original.name(), "has moved already");
    }

    let has_consumers = survey
        .movable
        .iter()
        .any(|stream| stream.migrated_consumers().next().is_some());
    if has_consumers && !can_pause(&migration.sides.old) {
        let text = "The old side cannot pause consumers. Stop the workers before the cut-over, or \
                    some messages will be processed twice";
        report.emit("note", text, json!({}));
    }

    let payloads =
        [&migration.sides.old, &migration.sides.new].map(|side| side.server.max_payload as u64);
    if payloads[1] < payloads[0] {
        let [old, new] = payloads.map(format_bytes);
        let text =
            format!("The new side has a max_payload of {new}, and the old side one of {old}");
        report.emit("note", text, json!({}));
    }
    Ok(())
}

/// Returns the caveats that the user should know about a migrated stream.
fn caveats(
    migration: &Migration,
    movable: &[Movable],
    stream: &Movable,
    core_subject: Option<&String>,
) -> Vec<String> {
    let old = &stream.original.config.parsed;
    let new = configs::copy_config(&stream.original, &migration.sides);
    let mut notes = Vec::new();

    if let Some(subject) = core_subject {
        notes.push(format!(
            "a client publishes on {subject} without waiting for an acknowledgement. What it sends \
             between the fence and its switch is lost, so stop it before the cut-over"
        ));
    } else if old.no_ack {
        let text = "acknowledges nothing, so stop its publishers before the cut-over";
        notes.push(text.to_owned());
    }

    if new.num_replicas < old.num_replicas {
        notes.push(format!(
            "gets one replica, because the new side is a single server. An application that \
             declares it with {} is rejected",
            old.num_replicas
        ));
    }
    if new.placement.is_none()
        && let Some(placement) = &old.placement
        && *placement != Default::default()
    {
        notes.push("loses its placement".to_owned());
    }

    if old.persist_mode == PersistMode::Async {
        notes.push(
            "has persist_mode async, which Trunkline treats as durability written".to_owned(),
        );
    }

    for origin in old.origins() {
        if origin.external.is_some() || !migration.selection.selects(&origin.name) {
            let name = &origin.name;
            notes.push(format!(
                "reads {name}, which this command does not move. The new side must reach it"
            ));
        }
    }

    for feed in stream.migrated_consumers() {
        if !feeds_mirror_or_source(&feed.config.parsed) {
            continue;
        }
        let metadata = &feed.config.parsed.metadata;
        let reading_stream = ["_nats.mirror.stream", "_nats.src.stream"]
            .iter()
            .find_map(|key| metadata.get(*key));
        let is_moving = |name| movable.iter().any(|stream| stream.original.name() == name);
        if !reading_stream.map(String::as_str).is_some_and(is_moving) {
            notes.push(format!(
                "has the consumer {} of a mirror or a source that does not move. It keeps messages until \
                 that stream reaches the new side, or you delete it there",
                feed.name
            ));
        }
    }

    let ephemeral = stream.consumers.len() - stream.migrated_consumers().count();
    if ephemeral > 0 {
        let count = pluralize(ephemeral, "ephemeral consumer");
        notes.push(format!(
            "leaves {count} without acks behind. Clients create those again"
        ));
    }
    notes
}

/// Samples traffic. For each stream that receives a message without a reply subject, returns the
/// subject of one such message.
async fn find_core_publishers(
    migration: &Migration,
    streams: &[Movable],
) -> Result<BTreeMap<String, String>> {
    let connection = migration.sides.old.new_connection().await?;
    let subjects_seen = Rc::new(RefCell::new(BTreeMap::new()));
    let mut subscriptions = Vec::new();
    for original in streams.iter().map(|stream| &stream.original) {
        // Skip subjects that overlap the API. Such a broad subscription would also capture the
        // requests and deliveries of other clients.
        let subjects = original.config.parsed.subjects.iter();
        for subject in subjects.filter(|subject| !overlap(subject, "$JS.API.>")) {
            let subjects_seen = Rc::clone(&subjects_seen);
            let name = original.name().to_owned();
            let on_message = move |_: &Connection, message: &Delivery<'_>| {
                if message.reply.is_empty() {
                    let subject = String::from_utf8_lossy(message.subject).into_owned();
                    subjects_seen.borrow_mut().insert(name.clone(), subject);
                }
            };
            subscriptions.push(connection.subscribe(subject, Some(SAMPLE_MAX), on_message));
        }
    }

    if !subscriptions.is_empty() {
        tokio::time::sleep(SAMPLE_TIME).await;
    }

    let server_error = connection.server_error.take();
    if !server_error.is_empty() {
        migration.report.warn(format!(
            "publishers without acknowledgements may not be detected: {server_error}"
        ));
    }
    Ok(subjects_seen.take())
}

/// Estimates the copying time from a short read of the largest stream. Streams that are read
/// through a consumer and those that are read with gets are estimated separately.
async fn estimate_seconds(accounts: &[Migration], surveys: &[Survey]) -> Result<u64> {
    let mut seconds = 0;
    for via_consumer in [false, true] {
        let group = movable_streams(accounts, surveys)
            .filter(|(_, stream)| uses_consumer(&stream.original) == via_consumer);
        let Some((migration, largest)) = group
            .clone()
            .max_by_key(|(_, stream)| stream.original.state.bytes)
        else {
            continue;
        };

        let rate =
            retry(async || measure_throughput(&migration.sides, &largest.original).await).await;
        let Some(rate) = none_if_not_found(rate, &STREAM_NOT_FOUND)? else {
            continue;
        };

        let remaining = group.map(|(_, stream)| {
            let copied = stream.copy.as_ref().map_or(0, |copy| copy.state.bytes);
            stream.original.state.bytes.saturating_sub(copied)
        });
        seconds += remaining.sum::<u64>().div_ceil(rate.max(1));
    }
    Ok(seconds)
}
