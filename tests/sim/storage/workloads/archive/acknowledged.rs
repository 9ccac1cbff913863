//! Compares a restore with what clients have had acknowledged, whatever the servers still hold.
//!
//! If any restore point has an acknowledged message that no client or limit has removed, then a
//! restore brings it back, or names a loss whose restore point has it.

use super::bucket::Objects;
use super::{open, reader_of};
use crate::storage::app::App;
use crate::storage::rules::{Checked, Rule};
use std::collections::{BTreeMap, BTreeSet};
use trunkline::archive::Error;
use trunkline::archive::checkpoint_scan::CheckpointScan;
use trunkline::archive::format::names::ManifestKind;

/// By stream: its last sequence, and the messages that the archive has and no verdict leads to.
type Hidden = BTreeMap<String, (u64, BTreeSet<u64>)>;

pub(super) fn check(app: &App, objects: &Objects) -> Checked {
    let hidden = hidden_messages(objects).or_else(|error| Rule::Archived.broken(error))?;
    let names: Vec<String> = app.stage().model.streams.keys().cloned().collect();
    for name in names {
        let record = app.record(&name);
        let Some((last, sequences)) = hidden.get(&name).filter(|_| !record.context.is_damaged)
        else {
            continue;
        };
        let is_owed = |sequence: &&u64| {
            let seen = record.seen.get(sequence);
            seen.is_some_and(|it| it.is_acknowledged) && !record.may_be_gone(**sequence, *last)
        };
        let owed: Vec<_> = sequences.iter().filter(is_owed).collect();
        Rule::Archived.check(owed.is_empty(), || {
            format!("the archive has {owed:?} of {name}, and a restore hides them")
        })?;
    }
    Ok(())
}

fn hidden_messages(objects: &Objects) -> Result<Hidden, Error> {
    let mut hidden = Hidden::new();
    let Some(deployment) = open(objects)? else {
        return Ok(hidden);
    };
    let mut reader = reader_of(&deployment)?;
    let survey = CheckpointScan::read(&deployment, u64::MAX, &mut reader.problems)?;
    let findings = survey.all_streams(&mut reader, true)?;
    for one in findings
        .iter()
        .filter(|it| survey.expected.contains_key(&it.number))
    {
        let mut sequences = BTreeSet::new();
        for name in one
            .manifests
            .iter()
            .filter(|it| it.kind != ManifestKind::End)
        {
            reader.for_each_point(name, u64::MAX, &mut |it| {
                sequences.extend(&it.inventory.alive)
            })?;
        }
        for time in one.losses.iter().map(|it| it.point_time).chain([u64::MAX]) {
            let point = reader.point(&one.manifests, time)?.unwrap_or_default();
            sequences.retain(|it| !point.inventory.alive.contains(*it));
        }
        let last = one.last_point.as_ref().map_or(0, |it| it.last_sequence);
        hidden.insert(one.name.clone(), (last, sequences));
    }
    Ok(hidden)
}
