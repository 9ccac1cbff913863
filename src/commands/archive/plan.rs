//! Chooses the streams of a restore, and the point of each.
//!
//! Invariants
//! - An account has each name once: a later stream hides an earlier one whose end was not archived.
//! - A mirror or a source is not ahead of its origin, if an earlier point can help that. It would
//!   skip the messages that get the lost sequences again.

use super::progress::Progress;
use super::shown_time;
use crate::output::show_line;
use std::collections::BTreeMap;
use trunkline_archive::format::names::{ManifestKind, ManifestName};
use trunkline_archive::format::points::Point;
use trunkline_archive::reader::Reader;
use trunkline_jetstream::config::Storage;
use trunkline_jetstream::portable::PortableStream;
use trunkline_jetstream::stream::read_portable;
use trunkline_log::{Applied, Change, Log, Sequence};

/// By account and name.
pub(super) type Plan = BTreeMap<(String, String), Planned>;

#[derive(Clone)]
pub(super) struct Planned {
    pub(super) number: u64,
    manifests: Vec<ManifestName>,
    /// The time to ask for, and that of the point which this gives.
    at: u64,
    time: u64,
    last: Sequence,
    is_in_memory: bool,
    pub(super) messages: u64,
    /// Its origins in the same account, each with the last sequence that it has taken from there.
    origins: Vec<(String, Sequence)>,
}

/// The streams at the time `at` for which `is_wanted` holds, given their account and name.
pub(super) fn plan(
    reader: &mut Reader<'_>,
    at: u64,
    is_wanted: &dyn Fn(&str, &str) -> bool,
) -> Result<Plan, String> {
    let (numbers, mut plan) = (reader.deployment.streams()?, Plan::new());
    let mut progress = Progress::new("streams", Some(numbers.len() as u64));
    for number in numbers {
        progress.add(0);
        let manifests = reader.deployment.manifests(number)?;
        let Some(point) = reader.point(&manifests, at)? else {
            explain_absence(reader, number, &manifests, at, is_wanted)?;
            continue;
        };
        let key = (
            point.inventory.account.clone(),
            point.inventory.stream.clone(),
        );
        if is_wanted(&key.0, &key.1) && plan.get(&key).is_none_or(|other| other.time < point.time) {
            plan.insert(key, Planned::new(number, manifests, at, &point)?);
        }
    }
    // A stream that goes back may be the origin of another one.
    while step_back(reader, &mut plan)? {}
    Ok(plan)
}

/// Notes a fault if the stream was there at that time, and the archive has no point for it.
fn explain_absence(
    reader: &mut Reader<'_>,
    number: u64,
    manifests: &[ManifestName],
    at: u64,
    is_wanted: &dyn Fn(&str, &str) -> bool,
) -> Result<(), String> {
    let Some(first) = manifests.first() else {
        return Ok(reader.check_begun(number)?);
    };
    if first.time > at
        && first.kind != ManifestKind::End
        && let Some(point) = reader.point(&manifests[..1], first.time)?
        && is_wanted(&point.inventory.account, &point.inventory.stream)
        && definition(&point)?.created.nanos().unsigned_abs() <= at
    {
        reader.faults.insert(format!(
            "{} is left out, because its first point is of {}",
            title(&point),
            shown_time(first.time)
        ));
    }
    Ok(())
}

/// Returns whether any stream has gone back.
fn step_back(reader: &mut Reader<'_>, plan: &mut Plan) -> Result<bool, String> {
    let copies = plan.iter().filter(|(_, it)| !it.origins.is_empty());
    let mut has_changed = false;
    for key in copies.map(|(key, _)| key.clone()).collect::<Vec<_>>() {
        let mut own = plan[&key].clone();
        // A point from before that of its origin is ahead for another reason.
        while own
            .overtaken(&key.0, plan)
            .is_some_and(|origin| origin.time < own.time)
            && let Some(point) = reader.point(&own.manifests, own.time - 1)?
        {
            own = Planned::new(own.number, own.manifests, own.time - 1, &point)?;
        }
        if own.overtaken(&key.0, plan).is_some() {
            show_line(format_args!(
                "Stream {:?} of account {:?} is ahead of its origin, and may skip new messages",
                key.1, key.0
            ));
            plan.entry(key).and_modify(|it| it.origins.clear());
        } else if own.at != plan[&key].at {
            plan.insert(key, own);
            has_changed = true;
        }
    }
    Ok(has_changed)
}

impl Planned {
    fn new(
        number: u64,
        manifests: Vec<ManifestName>,
        at: u64,
        point: &Point,
    ) -> Result<Planned, String> {
        let stream = definition(point)?;
        let origins = stream
            .config
            .origins()
            .filter(|it| it.external.is_none())
            .map(|origin| {
                let of_source = || {
                    stream
                        .sources
                        .0
                        .get(origin.key().as_bytes())
                        .map_or(0, |it| it.0)
                };
                (
                    origin.name.clone(),
                    if stream.config.mirror.is_some() {
                        stream.last
                    } else {
                        of_source()
                    },
                )
            });
        let (time, messages) = (point.time, point.inventory.alive.len());
        Ok(Planned {
            number,
            manifests,
            at,
            time,
            last: stream.last,
            is_in_memory: stream.config.storage == Storage::Memory,
            messages,
            origins: origins.collect(),
        })
    }

    /// An origin that it is ahead of.
    fn overtaken<'a>(&self, account: &str, plan: &'a Plan) -> Option<&'a Planned> {
        self.origins.iter().find_map(|(name, taken)| {
            // An origin in memory comes back without any sequence, as after each restart.
            plan.get(&(account.to_owned(), name.clone()))
                .filter(|it| it.last < *taken && !it.is_in_memory)
        })
    }

    pub(super) fn point(&self, reader: &mut Reader<'_>) -> Result<Point, String> {
        let point = reader.point_to_restore(&self.manifests, self.at)?;
        point.ok_or_else(|| {
            format!(
                "the manifest of streams/{:016x} has gone meanwhile",
                self.number
            )
        })
    }
}

/// Gives a log the states and the end of a point.
pub(super) fn save(point: &Point, log: &mut Log) {
    log.apply(&Change::SkipTo(point.next, point.last_time));
    for (name, state) in &point.states {
        log.put_state(name, &state.value);
        state
            .changes
            .iter()
            .for_each(|change| log.change_state(name, change));
    }
}

pub(super) fn definition(point: &Point) -> Result<PortableStream, String> {
    // In memory, only the log of a replica keeps states.
    let mut log = Log::in_memory(1, 0);
    log.replicate(Applied::default(), None);
    save(point, &mut log);
    read_portable(&log, trunkline_disk::SERVICES).ok_or_else(|| {
        format!(
            "{} has a configuration that this version cannot read",
            title(point)
        )
    })
}

pub(super) fn title(point: &Point) -> String {
    format!(
        "Stream {:?} of account {:?}",
        point.inventory.stream, point.inventory.account
    )
}

/// Prints which point a stream has reached. `lost` of its messages could not be read.
pub(super) fn show_reached(point: &Point, consumers: usize, lost: u64) {
    let loss = (lost > 0).then(|| format!(". {lost} MESSAGES ARE LOST"));
    show_line(format_args!(
        "{}: as of {}, messages: {}, last sequence: {}, consumers: {consumers}{}",
        title(point),
        shown_time(point.time),
        point.inventory.alive.len() - lost,
        point.next - 1,
        loss.unwrap_or_default()
    ));
}
