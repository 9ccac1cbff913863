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
            .is_some_and(|it| *it != Default::default());
        if has_placement && stream.copy.is_none() && !probe_results.contains_key(&probe_key) {
            let probed = retry(async || probe(&migration.sides.new, &config).await).await;
            probe_results.insert(probe_key.clone(), probed.err());
        }
        match probe_results.get(&probe_key).and_then(Option::as_ref) {
            Some(failure) => {
                let reason = format!(
                    "the new side does not match its placement ({failure}). --no-placement drops that"
                );
                survey
                    .blocked
                    .push((stream.original.name().to_owned(), reason));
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
        let overlaps = |other: &&StreamConfig| {
            let mut other_subjects = other.subjects.iter().filter(|_| other.name != name);
            other_subjects
                .any(|other_subjects| subjects.iter().any(|it| overlap(it, other_subjects)))
        };
        match new_streams
            .iter()
            .map(|it| &it.config.parsed)
            .find(overlaps)
        {
            Some(other) => {
                let reason = format!("its subjects overlap with {} on the new side", other.name);
                survey.blocked.push((name.to_owned(), reason));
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
    let uncopied_count = streams.iter().filter(|it| it.copy.is_none()).count();
    let streams: Vec<_> = streams
        .iter()
        .filter(|it| it.original.config.parsed.storage == storage)
        .collect();
    let replicas_of = |it: &Movable| {
        configs::copy_config(&it.original, &migration.sides)
            .num_replicas
            .max(1)
    };
    let Some(replicas) = streams.iter().map(|it| replicas_of(it)).max() else {
        return Ok(true);
    };
    let storage_name = if storage == Storage::File {
        "file"
    } else {
        "memory"
    };
    let block = |reason: String| {
        migration.report.emit(
            "blocked",
            format!("The new side {reason}"),
            json!({ "storage": storage_name }),
        );
        Ok(false)
    };
    let template = internal_config("", storage, replicas);
    let has_all_copies = streams.iter().all(|it| it.copy.is_some());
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
    let needed_bytes = |it: &&Movable| {
        let bytes = it.original.state.bytes;
        // A stream reserves its `max_bytes` when it is created.
        match (
            &it.copy,
            StreamConfig::limit(it.original.config.parsed.max_bytes),
        ) {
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
    if let Some(max) =
        streams_max.filter(|max| account["streams"].as_u64().unwrap_or(0) + new_streams > *max)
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
        migration
            .report
            .emit("note", text, json!({ "storage": storage_name }));
    }
    Ok(true)
}

/// Returns whether the clocks allow a cut-over.
async fn check_clocks(migration: &Migration, streams: &[Movable]) -> Result<bool> {
    // Probe only if no copy exists yet. Otherwise `gate` takes the new side's time from the copies.
    let first = streams
        .first()
        .filter(|_| streams.iter().all(|it| it.copy.is_none()));
    let Some(first) = first.map(|it| &it.original) else {
        return Ok(true);
    };
    let config = configs::copy_config(first, &migration.sides);
    // `check_capacity` has already reported why the new side accepts no stream.
    let Ok(probe) = probe(&migration.sides.new, &config).await else {
        return Ok(true);
    };
    let original = retry(async || migration.sides.old.stream(first.name()).await).await?;
    Ok(report_clock_skew(
        migration,
        original.iter().map(|it| (&probe.stream, it)),
    ))
}
