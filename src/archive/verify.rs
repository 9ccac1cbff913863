//! Reads and checks every object that a retained restore point needs.

use crate::bucket::Error;
use crate::deployment::{Deployment, tolerate};
use crate::format::names::{BundleName, ManifestKind, ManifestName, manifests_of};
use crate::format::points::{Delta, Point, encoded_messages};
use crate::losses::ids_in;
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
    let mut faults = BTreeSet::new();
    let mut generations: BTreeMap<u64, BTreeSet<u64>> = BTreeMap::new();
    // Downloads each object, and reports it as damaged unless `is_intact` accepts its index and
    // content.
    let mut check = |paths: &[String], is_sound: &mut dyn FnMut(usize, &[u8]) -> bool| {
        deployment.get_each(paths, &mut |index, content| {
            if let Some(content) = tolerate(content, &mut faults)? {
                progress(content.len());
                faults.extend(
                    (!is_sound(index, &content)).then(|| deployment.damaged(&paths[index]).into()),
                );
            }
            Ok(())
        })
    };
    let mut manifests = Vec::new();
    let mut segments = BTreeMap::new();
    for (stream, objects) in deployment.all_stream_objects()? {
        let own = objects.manifests.iter().map(|it| it.0);
        let own: Vec<_> = own
            .filter(|it| !deployment.discarded.contains(&it.writer))
            .collect();
        generations.insert(stream, own.iter().map(|it| it.generation).collect());
        manifests.extend(own);
    }
    // Called only to add the missing bundles to `reader.problems`.
    for name in &manifests {
        reader.window(name, u64::MAX)?;
    }
    let paths: Vec<String> = manifests.iter().map(ManifestName::path).collect();
    // The collector keeps the last manifest before a loss, but deletes the ones after it. That
    // leaves a legitimate gap in the generations.
    let mut holes = Vec::new();
    let mut previous: Option<(ManifestName, BTreeSet<u64>)> = None;
    check(&paths, &mut |index, content| {
        let name = &manifests[index];
        let point = Point::of_manifest(0, content);
        let losses = point.as_ref().map(|it| ids_in(name.stream, it));
        let losses = losses.unwrap_or_default();
        if let Some((earlier, earlier_losses)) = previous.replace((*name, losses.clone()))
            && earlier.stream == name.stream
            && !losses.is_subset(&earlier_losses)
        {
            holes.push((name.stream, earlier.generation..name.generation));
        }
        let listed = point.iter().flat_map(|it| &it.inventory.segments);
        segments.extend(listed.map(|it| (it.name.path(name.stream), it.messages)));
        point.is_some() || name.kind == ManifestKind::End
    })?;
    let (paths, counts): (Vec<_>, Vec<_>) = segments.into_iter().unzip();
    check(&paths, &mut |index, content| {
        encoded_messages(content).count() as u64 == counts[index]
    })?;
    // A manifest must exist if its generation lies between two others, or if a delta refers to it.
    let mut wanted = BTreeSet::new();
    for (stream, all) in generations
        .iter()
        .filter(|_| deployment.discarded.is_empty())
    {
        wanted.extend(
            all.iter()
                .skip(1)
                .map(|generation| (*stream, generation - 1)),
        );
    }
    let counted = bundles
        .iter()
        .filter(|it| !deployment.discarded.contains(&it.writer));
    check(
        &counted.map(BundleName::path).collect::<Vec<_>>(),
        &mut |_, content| {
            let deltas = Delta::all_in(content);
            wanted.extend(
                deltas
                    .iter()
                    .flatten()
                    .map(|it| (it.manifest[0], it.manifest[1])),
            );
            deltas.is_some()
        },
    )?;
    for (stream, generation) in wanted {
        let is_lost = |all: &BTreeSet<u64>| {
            all.first().is_some_and(|it| *it < generation) && !all.contains(&generation)
        };
        let is_collected = || (holes.iter()).any(|it| it.0 == stream && it.1.contains(&generation));
        if generations.get(&stream).is_some_and(is_lost) && !is_collected() {
            faults.insert(
                deployment
                    .missing(&format!("{}{:016x}-*", manifests_of(stream), !generation))
                    .into(),
            );
        }
    }
    faults.append(&mut reader.faults);
    Ok(faults)
}
