//! Checks that the new side (the target servers) can host the streams, given their subjects,
//! placements and sizes. Also checks its clock.

use super::migration::Migration;
use super::survey::{Movable, Survey, report_clock_skew};
use crate::copy::{configs, internal_config, probe};
use crate::failure::Result;
use crate::report::{format_bytes, pluralize};
use crate::tasks::retry;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_api::config::filling::RECORD_NAME;
use trunkline_api::config::{Storage, StreamConfig, overlap};

/// Moves the streams that cannot be created to [`Survey::blocked`]. Reports the obstacles that
/// affect all streams, and returns `true` if there are none.
pub(super) async fn check(migration: &Migration, survey: &mut Survey) -> Result<bool> {
    block_overlapping(migration, survey).await?;
    check_placements(migration, survey).await;
    let mut is_clear = true;
    for storage in [Storage::File, Storage::Memory] {
        is_clear &= check_capacity(migration, &survey.movable, storage).await?;
    }
    // `&` does not short-circuit, so that every obstacle is reported.
    Ok(is_clear & check_clocks(migration, &survey.movable).await?)
}

/// Blocks the streams whose placement no servers of the new side match.
async fn check_placements(migration: &Migration, survey: &mut Survey) {
    let mut probe_results = BTreeMap::new();
    for stream in std::mem::take(&mut survey.movable) {
        let config = configs::copy_config(&stream.original, &migration.sides);
        let probe_key = json!([config.placement, config.storage, config.num_replicas]).to_string();
        let has_placement = config
            .placement
            .as_ref()
            .is_some_and(|placement| *placement != Default::default());
        if has_placement && stream.copy.is_none() && !probe_results.contains_key(&probe_key) {
            let probed = retry(async || probe(&migration.sides.new, &config).await).await;
            probe_results.insert(probe_key.clone(), probed.err());
        }

        match probe_results.get(&probe_key).and_then(Option::as_ref) {
            Some(failure) => {
                let reason = format!(
                    "the new side does not match its placement ({failure}). --no-placement drops that"
                );
                survey.block(stream.original.name(), reason);
            }
            None => survey.movable.push(stream),
        }
    }
}

/// Blocks the streams whose subjects overlap with another stream on the new side.
async fn block_overlapping(migration: &Migration, survey: &mut Survey) -> Result<()> {
    let new_streams = retry(async || migration.sides.new.streams().await).await?;
    for stream in std::mem::take(&mut survey.movable) {
        let name = stream.original.name();
        let subjects = configs::real_subjects(&stream.original);
        let mut others = new_streams.iter().map(|other| &other.config.parsed);
        let overlapping = others.find(|other| {
            other.name != name
                && other
                    .subjects
                    .iter()
                    .any(|theirs| subjects.iter().any(|ours| overlap(ours, theirs)))
        });
        match overlapping {
            Some(other) => {
                let reason = format!("its subjects overlap with {} on the new side", other.name);
                survey.block(name, reason);
            }
            None => survey.movable.push(stream),
        }
    }
    Ok(())
}

/// Returns whether the new side has capacity for these streams, as far as a client can determine.
async fn check_capacity(
    migration: &Migration,
    streams: &[Movable],
    storage: Storage,
) -> Result<bool> {
    let uncopied_count = streams
        .iter()
        .filter(|stream| stream.copy.is_none())
        .count();
    let streams: Vec<_> = streams
        .iter()
        .filter(|stream| stream.original.config.parsed.storage == storage)
        .collect();
    let replicas_of = |stream: &Movable| {
        configs::copy_config(&stream.original, &migration.sides)
            .num_replicas
            .max(1)
    };
    let Some(replicas) = streams.iter().map(|stream| replicas_of(stream)).max() else {
        return Ok(true);
    };

    let storage_name = if storage == Storage::File {
        "file"
    } else {
        "memory"
    };
    let emit = |event, text: String| {
        let fields = json!({ "storage": storage_name });
        migration.report.emit(event, text, fields);
    };
    let block = |reason: String| {
        emit("blocked", format!("The new side {reason}"));
        Ok(false)
    };

    let template = internal_config("", storage, replicas);
    let has_all_copies = streams.iter().all(|stream| stream.copy.is_some());
    let probed = if has_all_copies {
        probe(&migration.sides.new, &template).await
    } else {
        retry(async || probe(&migration.sides.new, &template).await).await
    };
    let capacity = match probed {
        Ok(probe) => probe.capacity,
        // The account may be at its stream limit, and no further stream is needed.
        Err(_) if has_all_copies => return Ok(true),
        Err(failure) => {
            let replicas = pluralize(replicas, "replica");
            return block(format!(
                "does not accept a stream with {storage_name} storage and {replicas} ({failure})"
            ));
        }
    };

    let needed_bytes = |stream: &&Movable| {
        let bytes = stream.original.state.bytes;
        // A stream reserves its `max_bytes` when it is created.
        let max_bytes = StreamConfig::limit(stream.original.config.parsed.max_bytes);
        match (&stream.copy, max_bytes) {
            (None, limit) => bytes.max(limit.unwrap_or(0)),
            (Some(copy), None) => bytes.saturating_sub(copy.state.bytes),
            (Some(_), Some(_)) => 0,
        }
    };
    let stream_needs = || streams.iter().map(needed_bytes);
    let total = stream_needs().fold(0, u64::saturating_add);
    let largest = stream_needs().max().unwrap_or(0);

    let account: Value =
        retry(async || migration.sides.new.request("INFO", &Value::Null).await).await?;
    // The migration's record, which holds its shared state, needs a stream too.
    let record = retry(async || migration.sides.new.stream(RECORD_NAME).await).await?;
    let new_streams = uncopied_count as u64 + u64::from(record.is_none());
    let streams_max = account["limits"]["max_streams"]
        .as_u64()
        .filter(|max| *max > 0);

    let sizes = format!(
        "space for {} of {storage_name} storage, and the streams need {}",
        format_bytes(capacity),
        format_bytes(total)
    );
    if let Some(max) = streams_max
        && account["streams"].as_u64().unwrap_or(0) + new_streams > max
    {
        return block(format!(
            "allows the account {}, and the move needs one for its record",
            pluralize(max, "stream")
        ));
    } else if largest > capacity
        || total > capacity && migration.sides.new.server.cluster.is_empty()
    {
        return block(format!("has {sizes}"));
    } else if total > capacity {
        let text = format!(
            "One server of the new side has {sizes}. They fit only if they are \
                            spread over several servers"
        );
        emit("note", text);
    }
    Ok(true)
}

/// Returns whether the clocks allow a cut-over.
async fn check_clocks(migration: &Migration, streams: &[Movable]) -> Result<bool> {
    // Probe only if no copy exists yet. Otherwise `gate` takes the new side's time from the copies.
    if streams.iter().any(|stream| stream.copy.is_some()) {
        return Ok(true);
    }
    let Some(Movable {
        original: first, ..
    }) = streams.first()
    else {
        return Ok(true);
    };

    let config = configs::copy_config(first, &migration.sides);
    // `check_capacity` has already reported why the new side accepts no stream.
    let Ok(probe) = probe(&migration.sides.new, &config).await else {
        return Ok(true);
    };
    let original = retry(async || migration.sides.old.stream(first.name()).await).await?;
    let info_pairs = original.iter().map(|original| (&probe.stream, original));
    Ok(report_clock_skew(migration, info_pairs))
}
