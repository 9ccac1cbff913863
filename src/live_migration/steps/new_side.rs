//! Checks that the new side (the target servers) can host the streams, given their subjects,
//! placements and sizes. Also checks its clock.

use super::migration::Migration;
use super::survey::{Movable, Survey, report_clock_skew};
use crate::copy::{configs, own_config, probe};
use crate::failure::Result;
use crate::report::{bytes, counted};
use crate::tasks::persist;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use trunkline_api::config::filling::RECORD_NAME;
use trunkline_api::config::{Storage, StreamConfig, overlap};

/// Moves the streams that cannot be created to [`Survey::blocked`]. Reports the obstacles that
/// affect all streams, and returns `true` if there are none.
pub(super) async fn check(own: &Migration, survey: &mut Survey) -> Result<bool> {
    find_overlaps(own, survey).await?;
    check_placements(own, survey).await;
    let mut is_clear = true;
    for storage in [Storage::File, Storage::Memory] {
        is_clear &= check_capacity(own, &survey.movable, storage).await?;
    }
    // `&` does not short-circuit, so that every obstacle is reported.
    Ok(is_clear & check_clocks(own, &survey.movable).await?)
}

/// Blocks the streams whose placement no servers of the new side match.
async fn check_placements(own: &Migration, survey: &mut Survey) {
    let mut tried = BTreeMap::new();
    for stream in std::mem::take(&mut survey.movable) {
        let wanted = configs::of_copy(&stream.original, &own.sides);
        let kind = json!([wanted.placement, wanted.storage, wanted.num_replicas]).to_string();
        let has_placement = wanted
            .placement
            .as_ref()
            .is_some_and(|it| *it != Default::default());
        if has_placement && stream.copy.is_none() && !tried.contains_key(&kind) {
            let probed = persist(async || probe(&own.sides.new, &wanted).await).await;
            tried.insert(kind.clone(), probed.err());
        }
        match tried.get(&kind).and_then(Option::as_ref) {
            Some(failure) => {
                let why = format!(
                    "the new side does not match its placement ({failure}). --no-placement drops that"
                );
                survey
                    .blocked
                    .push((stream.original.name().to_owned(), why));
            }
            None => survey.movable.push(stream),
        }
    }
}

/// Blocks the streams whose subjects overlap with another stream on the new side.
async fn find_overlaps(own: &Migration, survey: &mut Survey) -> Result<()> {
    let others = persist(async || own.sides.new.streams().await).await?;
    for stream in std::mem::take(&mut survey.movable) {
        let name = stream.original.name();
        let subjects = configs::own_subjects(&stream.original);
        let shares = |other: &&StreamConfig| {
            let mut theirs = other.subjects.iter().filter(|_| other.name != name);
            theirs.any(|theirs| subjects.iter().any(|it| overlap(it, theirs)))
        };
        match others.iter().map(|it| &it.config.known).find(shares) {
            Some(other) => {
                let why = format!("its subjects overlap with {} on the new side", other.name);
                survey.blocked.push((name.to_owned(), why));
            }
            None => survey.movable.push(stream),
        }
    }
    Ok(())
}

/// Returns whether the new side has capacity for these streams, as far as a client can determine.
async fn check_capacity(own: &Migration, streams: &[Movable], storage: Storage) -> Result<bool> {
    let uncopied = streams.iter().filter(|it| it.copy.is_none()).count();
    let streams: Vec<_> = streams
        .iter()
        .filter(|it| it.original.config.known.storage == storage)
        .collect();
    let replicas_of = |it: &Movable| {
        configs::of_copy(&it.original, &own.sides)
            .num_replicas
            .max(1)
    };
    let Some(replicas) = streams.iter().map(|it| replicas_of(it)).max() else {
        return Ok(true);
    };
    let kind = if storage == Storage::File {
        "file"
    } else {
        "memory"
    };
    let block = |why: String| {
        own.report.tell(
            "blocked",
            format!("The new side {why}"),
            json!({ "storage": kind }),
        );
        Ok(false)
    };
    let like = own_config("", storage, replicas);
    let has_all_copies = streams.iter().all(|it| it.copy.is_some());
    let probed = if has_all_copies {
        probe(&own.sides.new, &like).await
    } else {
        persist(async || probe(&own.sides.new, &like).await).await
    };
    let room = match probed {
        Ok(probe) => probe.room,
        // The account may be at its stream limit, and no further stream is needed.
        Err(_) if has_all_copies => return Ok(true),
        Err(failure) => {
            let replicas = counted(replicas, "replica");
            return block(format!(
                "does not accept a stream with {kind} storage and {replicas} ({failure})"
            ));
        }
    };
    let need = |it: &&Movable| {
        let bytes = it.original.state.bytes;
        // A stream reserves its `max_bytes` when it is created.
        match (
            &it.copy,
            StreamConfig::limit(it.original.config.known.max_bytes),
        ) {
            (None, limit) => bytes.max(limit.unwrap_or(0)),
            (Some(copy), None) => bytes.saturating_sub(copy.state.bytes),
            (Some(_), Some(_)) => 0,
        }
    };
    let needs = || streams.iter().map(need);
    let all = needs().fold(0, u64::saturating_add);
    let largest = needs().max().unwrap_or(0);
    let account: Value = persist(async || own.sides.new.ask("INFO", &Value::Null).await).await?;
    // The migration's record, which holds its shared state, needs a stream too.
    let record = persist(async || own.sides.new.stream(RECORD_NAME).await).await?;
    let new = uncopied as u64 + u64::from(record.is_none());
    let streams_max = account["limits"]["max_streams"]
        .as_u64()
        .filter(|max| *max > 0);
    let sizes = format!(
        "space for {} of {kind} storage, and the streams need {}",
        bytes(room),
        bytes(all)
    );
    if let Some(max) =
        streams_max.filter(|max| account["streams"].as_u64().unwrap_or(0) + new > *max)
    {
        return block(format!(
            "allows the account {}, and the move needs one for its record",
            counted(max, "stream")
        ));
    } else if largest > room || all > room && own.sides.new.server.cluster.is_empty() {
        return block(format!("has {sizes}"));
    } else if all > room {
        let text = format!(
            "One server of the new side has {sizes}. They fit only if they are \
                            spread over several servers"
        );
        own.report.tell("note", text, json!({ "storage": kind }));
    }
    Ok(true)
}

/// Returns whether the clocks allow a cut-over.
async fn check_clocks(own: &Migration, streams: &[Movable]) -> Result<bool> {
    // Probe only if no copy exists yet. Otherwise `gate` takes the new side's time from the copies.
    let first = streams
        .first()
        .filter(|_| streams.iter().all(|it| it.copy.is_none()));
    let Some(first) = first.map(|it| &it.original) else {
        return Ok(true);
    };
    let wanted = configs::of_copy(first, &own.sides);
    // `check_capacity` has already reported why the new side accepts no stream.
    let Ok(probe) = probe(&own.sides.new, &wanted).await else {
        return Ok(true);
    };
    let original = persist(async || own.sides.old.stream(first.name()).await).await?;
    Ok(report_clock_skew(
        own,
        original.iter().map(|it| (&probe.stream, it)),
    ))
}
