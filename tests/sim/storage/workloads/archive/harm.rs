//! Objects are lost, cut, changed or swapped. The verdict about the archive must stay true.
//!
//! The oracle is the unharmed bucket, which the workload compares with the model. If a restore says
//! that all is whole up to some time, it has each message of that time which is still in its
//! stream, and no stream that is deleted by then.

use super::bucket::Objects;
use super::{open, reader_of};
use crate::storage::app::{App, nanos};
use crate::storage::rules::{Checked, Rule};
use crate::storage::server::EPOCH;
use std::collections::BTreeMap;
use trunkline::archive::Error;
use trunkline::archive::checkpoint_scan::{ArchiveStatus, CheckpointScan, complete_until};

const ROUNDS: usize = 4;

/// What a restore of the newest points gives.
#[derive(Debug, Default)]
pub(super) struct Outcome {
    /// `None` if it does not exit with 0.
    whole_until: Option<u64>,
    /// By stream and sequence: the time and the payload.
    messages: BTreeMap<u64, BTreeMap<u64, (u64, Vec<u8>)>>,
    /// By stream, the time of its deletion.
    deleted: BTreeMap<u64, u64>,
    /// By stream without a restore point, the time of its creation.
    created: BTreeMap<u64, u64>,
    gaps: Vec<String>,
    /// The gaps that clocks measure.
    late: Vec<String>,
}

/// `has_skew`: the servers' clocks differ so much that the streams of one look behind.
pub(super) fn check_verdicts(app: &App, whole: &Objects, has_skew: bool) -> Checked {
    let truth = check_whole(whole, has_skew)?;
    for _ in 0..ROUNDS {
        let mut harmed = whole.clone();
        let names: Vec<_> = (0..app.range(1, 5))
            .map(|_| harm(app, &mut harmed))
            .collect();
        let outcome = restore(&harmed).unwrap_or_default();
        let Some(until) = outcome.whole_until else {
            app.count("restores with a gap");
            continue;
        };
        for (stream, messages) in &truth.messages {
            // It was empty until then. Messages that are restored or mirrored into it later keep
            // their older timestamps.
            if outcome
                .created
                .get(stream)
                .is_some_and(|time| *time >= until)
            {
                continue;
            }

            let restored = outcome.messages.get(stream);
            let last_restored = restored.and_then(|it| it.keys().next_back());
            for (sequence, message) in messages.iter().filter(|it| it.1.0 <= until) {
                // A fill's messages are older than the run, so they may have come after `until`.
                if message.0 < nanos(EPOCH) && last_restored < Some(sequence) {
                    continue;
                }

                let own = restored.and_then(|it| it.get(sequence));
                Rule::Archived.check(own == Some(message), || {
                    format!(
                        "without {names:?}, {stream:x} is whole up to {until} and lacks {sequence}"
                    )
                })?;
            }
        }
        for (stream, _) in truth.deleted.iter().filter(|it| *it.1 < until) {
            Rule::Archived.check(!outcome.messages.contains_key(stream), || {
                format!("without {names:?}, the deleted stream {stream:x} is back")
            })?;
        }
    }
    Ok(())
}

/// Deletes some objects of streams, but no end marker: no server answers for that.
pub(super) fn lose_objects(app: &App, objects: &mut Objects) {
    let is_of_stream = |name: &str| name.contains("/streams/") || name.contains("/bundles/");
    let is_spared = |name: &str| !is_of_stream(name) || name.ends_with("-ffffffffffffffff");
    objects
        .0
        .retain(|name, _| is_spared(name) || app.chance(70));
}

pub(super) fn check_whole(objects: &Objects, has_skew: bool) -> Checked<Outcome> {
    let outcome = restore(objects).or_else(|error| Rule::Archived.broken(error))?;
    let is_whole = outcome.gaps.is_empty() && (has_skew || outcome.late.is_empty());
    Rule::Archived.check(is_whole, || {
        format!("{:?} {:?}", outcome.gaps, outcome.late)
    })?;
    Ok(outcome)
}

/// Returns what it has done.
fn harm(app: &App, objects: &mut Objects) -> String {
    let kind = app.pick(&["manifests/", "segments/", "bundles/", "checkpoints/", "/"]);
    let names = objects.0.iter().filter(|it| it.0.contains(kind));
    let mut names: Vec<_> = names.map(|(name, it)| (it.1, name.clone())).collect();
    names.sort();
    // The newest objects matter most.
    let newest = &names[names.len().saturating_sub(app.pick(&[1, 3, 1000]))..];
    if newest.is_empty() {
        return String::new();
    }
    let (since, name) = app.pick(newest);
    let other = objects.0[&app.pick(newest).1].0.clone();
    let bytes = &mut objects.0.get_mut(&name).expect("it is listed").0;
    let place =
        usize::try_from(app.rng().next_u64() >> 32).expect("it has 32 bits") % bytes.len().max(1);
    let how = app.range(0, 5);
    match how {
        0 => bytes.iter_mut().skip(place).take(1).for_each(|it| *it ^= 1),
        1 => bytes.truncate(place),
        2 => *bytes = other,
        3 => objects
            .0
            .retain(|name, it| it.1 < since || !name.contains(kind)),
        _ => drop(objects.0.remove(&name)),
    }
    format!("{how} {name}")
}

fn restore(objects: &Objects) -> Result<Outcome, Error> {
    let mut outcome = Outcome::default();
    let Some(deployment) = open(objects)? else {
        return Ok(outcome);
    };
    let mut reader = reader_of(&deployment)?;
    let survey = CheckpointScan::read(&deployment, u64::MAX, &mut reader.problems)?;
    let findings = survey.all_streams(&mut reader, true)?;
    for one in &findings {
        match one.status {
            ArchiveStatus::Deleted(time) => drop(outcome.deleted.insert(one.number, time)),
            ArchiveStatus::New(time) => drop(outcome.created.insert(one.number, time)),
            // A server that is killed just after a deletion may never tell of it.
            ArchiveStatus::Gone(_) => {}
            ArchiveStatus::Behind(_) | ArchiveStatus::Unknown(_) => {
                outcome.late.push(format!("{one:?}"))
            }
            other if other.is_gap() => outcome.gaps.push(format!("{one:?}")),
            _ => {}
        }
        if one.status.is_restorable() {
            let point = reader.point_to_restore(&one.manifests, u64::MAX)?;
            let own = outcome.messages.entry(one.number).or_default();
            reader.messages(
                one.number,
                &point.unwrap_or_default(),
                &mut |sequence, it| {
                    own.insert(sequence, (it.time, it.payload.to_vec()));
                    Ok(())
                },
            )?;
        }
    }
    let is_known = survey.newest().is_some() && reader.problems.is_empty();
    outcome.whole_until = complete_until(&findings).filter(|_| is_known);
    Ok(outcome)
}
