//! Finds messages that a stream has lost but an earlier restore point still has.
//!
//! A stream keeps running after it loses messages, and its later restore points lack them. Each
//! point contains the stream's list of losses, so the point before a loss is the last point that
//! does not list that loss. Nothing else is stored, so this also works on archives written by
//! earlier releases.
//!
//! ```text
//! manifest 7 ── delta ── delta    (the server is replaced)    manifest 8 ── delta
//!                          │                                    │
//!               has messages 1 to 1,000              is empty, and lists the loss
//! ```
//!
//! A stream that loses everything also loses its list of losses, so the search recurses into each
//! point that it finds.
//!
//! A stream whose files were replaced with an older copy lists no loss. The archiver detects that
//! its last sequence has decreased, or that a sequence of the last point has a newer message. It
//! records a [`Setback`] in its checkpoints.
//!
//! Invariant: the collector keeps the point before a loss, and every status report names it, until
//! an operator dismisses the loss.

use crate::bucket::Error;
use crate::deployment::Deployment;
use crate::format::checkpoints::Setback;
use crate::format::names::{self, DISMISSED, ManifestKind, ManifestName};
use crate::format::points::Point;
use crate::reader::Reader;
use std::collections::BTreeSet;
use trunkline_base::fnv::fnv_1a_64;
use trunkline_log::{Loss, LossCause, RECOPY_STATE};

/// Messages that exist only in the restore points before a loss.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ArchivedLoss {
    /// Identifies the loss to `archive resolve --forget`.
    pub id: u64,
    /// The time of the last restore point before the loss.
    pub point_time: u64,
    pub messages: u64,
    /// The manifests needed to find that point: the point's own manifest, and the manifest before
    /// each later loss.
    pub manifests: Vec<ManifestName>,
}

/// Returns the undismissed losses up to `latest` that earlier points can undo. `manifests` are the
/// stream's manifests, oldest first.
pub fn find(
    reader: &mut Reader<'_>,
    manifests: &[ManifestName],
    latest: &Point,
) -> Result<Vec<ArchivedLoss>, Error> {
    let mut search = LossSearch {
        reader,
        manifests,
        latest,
        seen: BTreeSet::new(),
        found: Vec::new(),
    };
    search.visit(latest, &[])?;
    let found = search.found;
    without_dismissed(reader.deployment, found)
}

/// Like [`find`], for the setbacks that checkpoints have recorded for one stream.
pub(crate) fn find_in_setbacks(
    reader: &mut Reader<'_>,
    manifests: &[ManifestName],
    setbacks: &BTreeSet<Setback>,
) -> Result<Vec<ArchivedLoss>, Error> {
    let mut found = Vec::new();
    for setback in setbacks {
        let Some(earlier_point) = reader.point(manifests, setback.last_point_time)? else {
            continue;
        };
        let manifest = earlier_point.manifest();
        let mut later_manifests = manifests
            .iter()
            .filter(|name| name.kind != ManifestKind::End);
        let next_point = match later_manifests.find(|name| **name > manifest) {
            Some(name) => reader.point(&[*name], name.time)?,
            None => None,
        };
        // A mirror that starts over either copies the same messages again or lists a loss, so its
        // setback is not reported here.
        let is_recopying = next_point
            .as_ref()
            .is_some_and(|point| point.states.contains_key(RECOPY_STATE));

        // If timestamps were ahead of the clock, a message can be newer than a point that has it.
        // Only a lower last sequence then proves a setback.
        let has_future_timestamps = earlier_point.last_time > earlier_point.time;
        let has_reached_old_end =
            next_point.is_some_and(|point| point.next_sequence >= earlier_point.next_sequence);
        let is_unproven = has_future_timestamps && has_reached_old_end;

        let messages = earlier_point
            .inventory
            .alive
            .range_cardinality(setback.first_lost..);
        if messages > 0 && !is_recopying && !is_unproven {
            let name = names::join_numbers(&[
                manifest.stream,
                setback.first_lost,
                setback.last_point_time,
            ]);
            found.push(ArchivedLoss {
                id: fnv_1a_64(name.as_bytes()),
                point_time: earlier_point.time,
                messages,
                manifests: vec![manifest],
            });
        }
    }
    without_dismissed(reader.deployment, found)
}

fn without_dismissed(
    deployment: &Deployment,
    mut losses: Vec<ArchivedLoss>,
) -> Result<Vec<ArchivedLoss>, Error> {
    if !losses.is_empty() {
        let dismissed = deployment.list_names(DISMISSED, names::parse_number)?;
        losses.retain(|loss| !dismissed.contains(&loss.id));
    }
    Ok(losses)
}

/// Dismisses a loss, so that the restore point before it expires with the history.
pub fn dismiss(deployment: &Deployment, id: u64) -> Result<(), Error> {
    deployment.put_empty(&format!("{DISMISSED}{id:016x}"))
}

/// Computes the id of a loss. Ids are stored in the bucket, so this function must never change. The
/// end of the lost range is excluded because a mirror extends it while catching up.
pub(crate) fn loss_id(stream: u64, loss: &Loss) -> u64 {
    let name = names::join_numbers(&[stream, *loss.sequences.start(), loss.found_at]);
    fnv_1a_64(name.as_bytes())
}

/// Returns the ids of the losses that `point` lists.
pub(crate) fn loss_ids(stream: u64, point: &Point) -> BTreeSet<u64> {
    let losses = point.losses();
    losses
        .all()
        .iter()
        .map(|loss| loss_id(stream, loss))
        .collect()
}

struct LossSearch<'s, 'a> {
    reader: &'s mut Reader<'a>,
    manifests: &'s [ManifestName],
    latest: &'s Point,
    /// The ids of the losses already examined.
    seen: BTreeSet<u64>,
    found: Vec<ArchivedLoss>,
}

impl LossSearch<'_, '_> {
    /// Examines the losses that `point` lists. `path` holds the manifests that led to `point`.
    fn visit(&mut self, point: &Point, path: &[ManifestName]) -> Result<(), Error> {
        let current = point.manifest();
        let earlier_manifests = self.manifests.iter().copied();
        let earlier_manifests: Vec<_> = earlier_manifests
            .filter(|name| *name <= current && name.kind != ManifestKind::End)
            .collect();

        let losses = point.losses();
        let new_losses = losses.all().iter();
        let new_losses: Vec<_> = new_losses
            .filter(|loss| self.seen.insert(loss_id(current.stream, loss)))
            .collect();

        for loss in new_losses {
            let Some(earlier_point) = self.point_before(&earlier_manifests, loss)? else {
                continue;
            };
            let manifest = earlier_point.manifest();
            let manifests = [path, &[manifest]].concat();
            let messages = self.count_lost(&earlier_point, loss);
            if messages > 0 {
                self.found.push(ArchivedLoss {
                    id: loss_id(current.stream, loss),
                    point_time: earlier_point.time,
                    messages,
                    manifests: manifests.clone(),
                });
            }
            self.visit(&earlier_point, &manifests)?;
        }
        Ok(())
    }

    fn count_lost(&self, earlier_point: &Point, loss: &Loss) -> u64 {
        let mut lost = &earlier_point.inventory.alive - &self.latest.inventory.erased;
        // Messages that the stream still has are not lost. The exception is a fork, after which the
        // same sequences refer to different messages.
        if loss.cause != LossCause::Fork {
            lost -= &self.latest.inventory.alive;
        }
        lost.range_cardinality(loss.sequences.clone())
    }

    /// Returns the last point that does not list `loss`, or `None` if the archive no longer has
    /// one.
    fn point_before(
        &mut self,
        manifests: &[ManifestName],
        loss: &Loss,
    ) -> Result<Option<Point>, Error> {
        let count = self.count_manifests_before(manifests, loss)?;
        for name in manifests[..count].iter().rev() {
            let id = loss_id(name.stream, loss);
            let mut last_time_before_loss = None;
            self.reader.for_each_point(name, u64::MAX, &mut |point| {
                // A mirror lists a loss only once it discovers that the mirrored stream lacks the
                // messages.
                let is_recopying = point.states.contains_key(RECOPY_STATE)
                    && point.next_sequence <= *loss.sequences.start();
                if !is_recopying && !loss_ids(name.stream, point).contains(&id) {
                    last_time_before_loss = Some(point.time);
                }
            })?;
            if let Some(last_time_before_loss) = last_time_before_loss {
                return self.reader.point(&[*name], last_time_before_loss);
            }
        }
        Ok(None)
    }

    /// Binary-searches for the index of the first manifest that lists `loss`.
    fn count_manifests_before(
        &mut self,
        manifests: &[ManifestName],
        loss: &Loss,
    ) -> Result<usize, Error> {
        let mut range = 0..manifests.len();
        // Start the search at the oldest manifest, since most losses are older than the history.
        let mut middle = 0;
        while !range.is_empty() {
            let name = &manifests[middle];
            let point = self.reader.read_manifest(name)?;
            let id = loss_id(name.stream, loss);
            // Fall back to the timestamp if the manifest is unreadable.
            let lists_loss = point.map_or(name.time >= loss.found_at, |point| {
                loss_ids(name.stream, &point).contains(&id)
            });
            if lists_loss {
                range.end = middle;
            } else {
                range.start = middle + 1;
            }
            middle = range.start.midpoint(range.end);
        }
        Ok(range.start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_id_of_a_loss_never_changes() {
        let loss = Loss {
            cause: LossCause::LostMajority,
            sequences: 1..=60_000_000,
            found_at: 3,
            last_time: 0,
        };
        assert_eq!(loss_id(2, &loss), 0x47f2_5dc8_3a1d_ca45);
    }
}
