//! Reads and checks every object that a kept point needs.

use crate::bucket::Error;
use crate::deployment::{Deployment, tolerate};
use crate::format::names::{BUNDLES, BundleName, ManifestKind, manifests_of};
use crate::format::points::{Delta, Point, encoded_messages};
use crate::reader::Reader;
use std::collections::{BTreeMap, BTreeSet};
use std::io::Cursor;

/// Returns sentences about the objects that are missing or damaged. `progress` gets the bytes of
/// each one that is read.
pub fn verify(
    deployment: &Deployment,
    progress: &mut dyn FnMut(usize),
) -> Result<BTreeSet<String>, Error> {
    // The bundles are listed first, so that the manifests of all their deltas are there.
    let bundles = deployment.names(BUNDLES, BundleName::parse)?;
    let mut reader = Reader::new(deployment, Box::new(Cursor::new(Vec::new())))?;
    let (mut faults, mut generations) = (BTreeSet::new(), BTreeMap::new());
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
    for stream in deployment.streams()? {
        let (manifests, mut segments) = (deployment.manifests(stream)?, BTreeMap::new());
        if manifests.is_empty() {
            reader.check_begun(stream)?;
        }
        let paths: Vec<String> = manifests.iter().map(|it| it.path()).collect();
        check(&paths, &mut |index, content| {
            reader.take_window(&manifests[index], u64::MAX);
            let point = Point::of_manifest(0, content);
            segments.extend(
                point
                    .iter()
                    .flat_map(|it| &it.inventory.segments)
                    .map(|it| (it.name, *it)),
            );
            point.is_some() || manifests[index].kind == ManifestKind::End
        })?;
        let (paths, counts): (Vec<_>, Vec<_>) = segments
            .values()
            .map(|it| (it.name.path(stream), it.messages))
            .unzip();
        check(&paths, &mut |index, content| {
            encoded_messages(content).count() as u64 == counts[index]
        })?;
        generations.insert(
            stream,
            manifests
                .iter()
                .map(|it| it.generation)
                .collect::<BTreeSet<_>>(),
        );
    }
    // A manifest is missing if it lies between two others, or if a delta follows it.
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
        if generations.get(&stream).is_some_and(is_lost) {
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
