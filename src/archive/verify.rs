//! Reads and checks every object that a retained restore point needs.

use crate::bucket::Error;
use crate::deployment::{Deployment, tolerate_object_error};
use crate::format::names::{BundleName, ManifestKind, ManifestName, manifests_folder};
use crate::format::points::{Delta, Point, encoded_messages};
use crate::losses::loss_ids;
use crate::reader::Reader;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

/// Returns error messages for the missing or damaged objects. `progress` is called with the size of
/// each object read.
pub fn verify(
    deployment: &Deployment,
    progress: &mut dyn FnMut(usize),
) -> Result<BTreeSet<String>, Error> {
    // List the bundles first, so that the manifests, which are listed afterwards, include the
    // manifest of every delta in those bundles.
    let mut reader = Reader::selective(deployment, Box::new(Cursor::new(Vec::new())));
    let bundles = reader.list_bundles()?;
    let mut problems = BTreeSet::new();
    let mut generations: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();

    // Downloads each object, and reports it as damaged unless `is_intact` accepts its index and
    // content.
    let mut check_objects = |paths: &[String], is_intact: &mut dyn FnMut(usize, &[u8]) -> bool| {
        deployment.get_each(paths, &mut |index, content| {
            if let Some(content) = tolerate_object_error(content, &mut problems)? {
                progress(content.len());
                if !is_intact(index, &content) {
                    problems.insert(deployment.damaged_error(&paths[index]).into());
                }
            }
            Ok(())
        })
    };

    let mut manifests = Vec::new();
    let mut segments = BTreeMap::new();
    for (stream, objects) in deployment.all_stream_objects()? {
        let stream_manifests = objects.manifests.iter().map(|(name, _)| *name);
        let stream_manifests: Vec<_> = stream_manifests
            .filter(|name| !deployment.discarded.contains(&name.writer))
            .collect();
        let present = stream_manifests.iter().map(|name| name.generation);
        generations.insert(stream, present.collect());
        manifests.extend(stream_manifests);
    }

    // Called only to add the missing bundles to `reader.problems`.
    for name in &manifests {
        reader.candidate_bundles(name, u64::MAX)?;
    }

    let paths: Vec<String> = manifests.iter().map(ManifestName::path).collect();
    // The collector keeps the last manifest before a loss, but deletes the ones after it as they
    // expire. That leaves a legitimate gap in the generations.
    let mut expected_gaps = Vec::new();
    let mut previous: Option<(ManifestName, BTreeSet<u64>)> = None;
    check_objects(&paths, &mut |index, content| {
        let name = &manifests[index];
        let point = Point::from_manifest(0, content);
        let losses = point.as_ref().map(|point| loss_ids(name.stream, point));
        let losses = losses.unwrap_or_default();
        if let Some((earlier, earlier_losses)) = previous.replace((*name, losses.clone()))
            && earlier.stream == name.stream
            && !losses.is_subset(&earlier_losses)
        {
            expected_gaps.push((name.stream, earlier.generation..name.generation));
        }
        let listed = point.iter().flat_map(|point| &point.inventory.segments);
        segments.extend(listed.map(|segment| (segment.name.path(name.stream), segment.messages)));
        point.is_some() || name.kind == ManifestKind::End
    })?;

    let (paths, message_counts): (Vec<_>, Vec<_>) = segments.into_iter().unzip();
    check_objects(&paths, &mut |index, content| {
        encoded_messages(content).count() as u64 == message_counts[index]
    })?;

    // A manifest must exist if its generation lies between two others, or if a delta refers to it.
    let mut required = BTreeSet::new();
    if deployment.discarded.is_empty() {
        for (stream, present) in &generations {
            let later = present.iter().skip(1);
            required.extend(later.map(|generation| (*stream, generation - 1)));
        }
    }

    let live_bundles = bundles
        .iter()
        .filter(|name| !deployment.discarded.contains(&name.writer));
    let paths: Vec<String> = live_bundles.map(BundleName::path).collect();
    check_objects(&paths, &mut |_, content| {
        let deltas = Delta::parse_all(content);
        for delta in deltas.iter().flatten() {
            let [stream, generation, _] = delta.manifest;
            required.insert((stream, generation));
        }
        deltas.is_some()
    })?;

    for (stream, generation) in required {
        let is_missing = |present: &BTreeSet<u64>| {
            present.first().is_some_and(|first| *first < generation)
                && !present.contains(&generation)
        };
        let is_collected = || {
            expected_gaps
                .iter()
                .any(|(gap_stream, gap)| *gap_stream == stream && gap.contains(&generation))
        };
        if generations.get(&stream).is_some_and(is_missing) && !is_collected() {
            let pattern = format!("{}{:016x}-*", manifests_folder(stream), !generation);
            problems.insert(deployment.missing_error(&pattern).into());
        }
    }
    problems.append(&mut reader.problems);
    Ok(problems)
}
