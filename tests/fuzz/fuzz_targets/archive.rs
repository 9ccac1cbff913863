//! The objects of the archive: arbitrary bytes are read or refused, also behind a right checksum,
//! and a changed object never gives another content.
#![no_main]

use libfuzzer_sys::fuzz_target;
use trunkline_archive::format::bundles;
use trunkline_archive::format::checkpoints::Checkpoint;
use trunkline_archive::format::frames::{open, seal};
use trunkline_archive::format::keys::MasterKey;
use trunkline_archive::format::names::CheckpointName;
use trunkline_archive::format::points::{Delta, Point};

fuzz_target!(|input: (u16, &[u8], &[u8])| {
    let (place, other, content) = input;
    let key = MasterKey::default();
    let mut object = seal(&key, "name", content);
    assert_eq!(open(&key, "name", object.clone()).as_deref(), Ok(content));
    let changed = object
        .iter_mut()
        .skip(place.into())
        .zip(other.iter().take(4));
    changed.for_each(|(own, other)| *own = *other);
    assert!(
        open(&key, "name", object)
            .ok()
            .is_none_or(|it| it == content)
    );

    drop(bundles::open(&key, "name", other.to_vec()));
    let name = CheckpointName {
        number: u64::from(place & 1),
        ..CheckpointName::default()
    };
    let base = Checkpoint::base_of(&name, content).map(|name| (name, other));
    drop(Checkpoint::read(name, content, base));

    let mut point = Point::from_manifest(0, content).unwrap_or_default();
    for delta in Delta::parse_all(other).unwrap_or_default() {
        if point.apply(delta.time, delta.changes).is_some() {
            assert!(point.inventory.alive.max() < Some(point.next_sequence));
        }
    }
});
