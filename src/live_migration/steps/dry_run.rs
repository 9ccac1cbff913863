//! `--dry-run`: reports what would be migrated, what blocks the migration, what will differ
//! afterwards, and how long copying will take.

use super::gate;
use super::migration::Migration;
use super::old_side::can_pause;
use super::survey::{Movable, Survey};
use crate::client::{Connection, ConsumerInfo, Delivery};
use crate::copy::{bytes_a_second, configs, is_feed, uses_consumer};
use crate::failure::{Result, unless_absent};
use crate::report::{Report, bytes, counted};
use crate::tasks::{all, persist};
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
    let each = accounts.iter().zip(&surveys).map(async |(own, survey)| {
        let described = describe(own, survey).await;
        described.map_err(|it| own.report.placed(it))
    });
    all(each).await?;
    let seconds = estimate_seconds(accounts, &surveys).await?;
    let streams: usize = surveys.iter().map(|it| it.movable.len()).sum();
    let verdict = if is_clear {
        "No blockers found"
    } else {
        "The migration cannot begin yet"
    };
    let text = format!(
        "{verdict}. Copying {} takes about {}",
        counted(streams, "stream"),
        GoDuration(Duration::from_secs(seconds)),
    );
    let fields = json!({ "streams": streams, "seconds": seconds, "ready": is_clear });
    report.tell("estimate", text, fields);
    Ok(is_clear)
}

/// Lists an account's streams, with notes on what will differ on the new side.
async fn describe(own: &Migration, survey: &Survey) -> Result<()> {
    let unacknowledged = find_core_publishers(own, &survey.movable).await?;
    for stream in &survey.movable {
        let name = stream.original.name();
        let state = &stream.original.state;
        let consumers = stream.consumers.iter().filter(|it| it.moves()).count();
        let text = format!(
            "{name}: moves with {}, {} and {}",
            counted(state.messages, "message"),
            bytes(state.bytes),
            counted(consumers, "consumer"),
        );
        let fields = json!({
            "stream": name, "messages": state.messages, "bytes": state.bytes, "consumers": consumers,
        });
        own.report.tell("stream", text, fields);
        for note in differences(own, &survey.movable, stream, unacknowledged.get(name)) {
            own.report.emit_for_stream("note", name, note);
        }
    }
    for original in &survey.moved {
        own.report
            .emit_for_stream("note", original.name(), "has moved already");
    }
    if !can_pause(&own.sides.old)
        && survey
            .movable
            .iter()
            .any(|it| it.consumers.iter().any(ConsumerInfo::moves))
    {
        let text = "The old side cannot pause consumers. Stop the workers before the cut-over, or \
                    some messages will be processed twice";
        own.report.tell("note", text, json!({}));
    }
    let payloads = [&own.sides.old, &own.sides.new].map(|it| it.server.max_payload as u64);
    if payloads[1] < payloads[0] {
        let [old, new] = payloads.map(bytes);
        let text =
            format!("The new side has a max_payload of {new}, and the old side one of {old}");
        own.report.tell("note", text, json!({}));
    }
    Ok(())
}

/// Returns the caveats that the user should know about a migrated stream.
fn differences(
    own: &Migration,
    all: &[Movable],
    stream: &Movable,
    core_subject: Option<&String>,
) -> Vec<String> {
    let old = &stream.original.config.known;
    let new = configs::of_copy(&stream.original, &own.sides);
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
        && old
            .placement
            .as_ref()
            .is_some_and(|it| *it != Default::default())
    {
        notes.push("loses its placement".to_owned());
    }
    if old.persist_mode == PersistMode::Async {
        notes.push(
            "has persist_mode async, which Trunkline treats as durability written".to_owned(),
        );
    }
    for origin in old.origins() {
        if origin.external.is_some() || !own.selection.selects(&origin.name) {
            let name = &origin.name;
            notes.push(format!(
                "reads {name}, which this command does not move. The new side must reach it"
            ));
        }
    }
    for feed in stream
        .consumers
        .iter()
        .filter(|it| it.moves() && is_feed(&it.config.known))
    {
        let metadata = &feed.config.known.metadata;
        let reader = ["_nats.mirror.stream", "_nats.src.stream"]
            .iter()
            .find_map(|key| metadata.get(*key));
        if !reader.is_some_and(|it| all.iter().any(|stream| stream.original.name() == it)) {
            notes.push(format!(
                "has the consumer {} of a mirror or a source that does not move. It keeps messages until \
                 that stream reaches the new side, or you delete it there",
                feed.name
            ));
        }
    }
    let ephemeral = stream.consumers.iter().filter(|it| !it.moves()).count();
    if ephemeral > 0 {
        let count = counted(ephemeral, "ephemeral consumer");
        notes.push(format!(
            "leaves {count} without acks behind. Clients create those again"
        ));
    }
    notes
}

/// Samples traffic. For each stream that receives a message without a reply subject, returns the
/// subject of one such message.
async fn find_core_publishers(
    own: &Migration,
    streams: &[Movable],
) -> Result<BTreeMap<String, String>> {
    let connection = own.sides.old.further_connection().await?;
    let found = Rc::new(RefCell::new(BTreeMap::new()));
    let mut subscriptions = Vec::new();
    for original in streams.iter().map(|it| &it.original) {
        // Skip subjects that overlap the API. Such a broad subscription would also capture the
        // requests and deliveries of other clients.
        for subject in original
            .config
            .known
            .subjects
            .iter()
            .filter(|it| !overlap(it, "$JS.API.>"))
        {
            let found = Rc::clone(&found);
            let name = original.name().to_owned();
            let note = move |_: &Connection, message: &Delivery<'_>| {
                if message.reply.is_empty() {
                    let subject = String::from_utf8_lossy(message.subject).into_owned();
                    found.borrow_mut().insert(name.clone(), subject);
                }
            };
            subscriptions.push(connection.subscribe(subject, Some(SAMPLE_MAX), note));
        }
    }
    if !subscriptions.is_empty() {
        tokio::time::sleep(SAMPLE_TIME).await;
    }
    let refusal = connection.refusal.take();
    if !refusal.is_empty() {
        own.report.warn(format!(
            "publishers without acknowledgements may not be detected: {refusal}"
        ));
    }
    Ok(found.take())
}

/// Estimates the copying time from a short read of the largest stream. Streams that are read
/// through a consumer and those that are read with gets are estimated separately.
async fn estimate_seconds(accounts: &[Migration], surveys: &[Survey]) -> Result<u64> {
    let mut seconds = 0;
    for way in [false, true] {
        let all = accounts.iter().zip(surveys);
        let all = all.flat_map(|(own, it)| it.movable.iter().map(move |it| (own, it)));
        let alike = all.filter(|it| uses_consumer(&it.1.original) == way);
        let Some((own, largest)) = alike.clone().max_by_key(|it| it.1.original.state.bytes) else {
            continue;
        };
        let rate = persist(async || bytes_a_second(&own.sides, &largest.original).await).await;
        let Some(rate) = unless_absent(rate, &STREAM_NOT_FOUND)? else {
            continue;
        };
        let copied = |it: &Movable| it.copy.as_ref().map_or(0, |it| it.state.bytes);
        let left = alike.map(|(_, it)| it.original.state.bytes.saturating_sub(copied(it)));
        seconds += left.sum::<u64>().div_ceil(rate.max(1));
    }
    Ok(seconds)
}
