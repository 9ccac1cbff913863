//! The archive simulator, and individual scenarios that run on it.
#![allow(
    clippy::disallowed_types,
    reason = "a bucket is shared between threads"
)]

mod bucket;
mod losses;
mod store;
mod world;

use crate::checkpoint_scan::{ArchiveStatus, complete_until};
use crate::format::frames::{open, seal};
use crate::format::keys::MasterKey;
use crate::verify::verify;
use bucket::{HOUR, SECOND};
use store::Stream;
use trunkline_log::testing::seeds;
use world::{World, reader_of};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mutant {
    ConfirmsAtOnce,
    HidesStates,
    LosesSegments,
    CopyHidesItsOrigin,
    ForgetsErasures,
}

#[test]
fn the_archive_keeps_its_promises() {
    seeds(6).for_each(|seed| World::run(seed, None));
}

#[test]
fn expensive_the_oracle_of_the_archive_notices_mutants() {
    for (mutant, complaint) in [
        (Mutant::ConfirmsAtOnce, "no committed state"),
        (Mutant::HidesStates, "no committed state"),
        (Mutant::LosesSegments, "a kept point is lost"),
        (Mutant::CopyHidesItsOrigin, "a kept point is lost"),
        (Mutant::ForgetsErasures, "an erased message stays"),
    ] {
        let panic = (0..100)
            .find_map(|seed| std::panic::catch_unwind(|| World::run(seed, Some(mutant))).err());
        let panic = panic.unwrap_or_else(|| panic!("{mutant:?} goes unnoticed"));
        let text = panic
            .downcast_ref::<String>()
            .map(String::as_str)
            .or_else(|| panic.downcast_ref().copied());
        assert!(text.unwrap().contains(complaint), "{mutant:?}: {text:?}");
    }
}

fn busy_world() -> World {
    let mut world = World::new(1, None);
    world.live(80, 10 * SECOND);
    world.catch_up();
    world
}

fn names(world: &World, part: &str) -> Vec<String> {
    let state = world.bucket.state();
    let own = state
        .objects
        .iter()
        .filter(|(name, (bytes, _))| name.contains(part) && !bytes.is_empty());
    own.map(|(name, _)| name.clone()).collect()
}

#[test]
fn a_restart_builds_on_the_segments_that_are_there() {
    let mut world = busy_world();
    world.live(14, HOUR);
    let before = names(&world, "segments/").len();
    world.crash();
    world.catch_up();
    assert!(before > 5);
    assert_eq!(names(&world, "segments/").len(), before);
}

#[test]
fn bundles_go_when_they_are_older_than_the_history() {
    let mut world = busy_world();
    world.live(23, HOUR);
    assert!(names(&world, "bundles/").len() > 10);
    world.live(49, HOUR);
    assert_eq!(names(&world, "bundles/"), [""; 0]);
}

#[test]
fn a_clock_that_is_years_ahead_costs_no_history() {
    let mut world = busy_world();
    world.server.store.skew = 100_000 * HOUR;
    world.server.store.is_busy = true;
    world.live(20, HOUR);
    world.check();
    world.server.store.skew = 0;
    world.live(20, SECOND);
    world.catch_up();
}

#[test]
fn a_started_copy_raises_an_alert_until_it_is_resolved() {
    let mut world = busy_world();
    world.start_copy();
    world.live(32, 10 * SECOND);
    assert!(world.server.archiver.alerts.is_forked);
    world.resolve();
    world.catch_up();
    assert!(!world.server.archiver.alerts.is_forked);
    assert_eq!(world.server.archiver.alerts.damaged, None);
}

#[test]
fn lost_objects_of_each_kind_are_a_gap_until_the_server_has_made_up_for_them() {
    for kind in ["segments/", "manifests/", "bundles/"] {
        let mut world = busy_world();
        assert!(complete_until(&world.findings(u64::MAX)).is_some());
        (world.bucket.state().objects).retain(|name, _| !name.contains(kind));
        assert_eq!(complete_until(&world.findings(u64::MAX)), None, "{kind}");
        world.live(32, 10 * SECOND);
        let damage = world.server.archiver.alerts.damaged.as_deref();
        assert!(damage.is_some_and(|it| it.contains("is missing")), "{kind}");
        world.catch_up();
        assert!(
            complete_until(&world.findings(u64::MAX)).is_some(),
            "{kind}"
        );
    }
}

#[test]
fn a_stream_that_is_gone_is_a_gap_and_keeps_no_bundle() {
    let mut world = busy_world();
    let gone = world.server.store.streams.get_mut().remove(&1).unwrap();
    world.live(100, HOUR);
    assert_eq!(names(&world, "bundles/"), [""; 0]);
    let first = world.findings(u64::MAX).remove(0);
    assert!(matches!(first.status, ArchiveStatus::Gone(_)), "{first:?}");
    let messages = first.last_point.unwrap().messages;
    assert_eq!(messages, gone.run.model.messages.len() as u64);
}

/// A memory stream has no messages in the archive, and disappears when its server restarts.
#[test]
fn a_stream_without_messages_that_is_gone_leaves_the_bucket() {
    let mut world = busy_world();
    world
        .server
        .store
        .streams
        .get_mut()
        .insert(9, Stream::new(9));
    world.live(2, 10 * SECOND);
    let log = &mut world
        .server
        .store
        .streams
        .get_mut()
        .get_mut(&9)
        .unwrap()
        .run
        .log;
    log.put_state(b"c.", b"a consumer");
    world.live(2, 10 * SECOND);
    assert_eq!(names(&world, "streams/0000000000000009/").len(), 2);
    world.server.store.streams.get_mut().remove(&9);
    world.live(80, HOUR);
    assert_eq!(names(&world, "bundles/"), [""; 0]);
    assert_eq!(world.deployment().streams().unwrap(), [1, 2, 3]);
}

#[test]
fn a_checkpoint_of_many_streams_has_only_what_has_changed() {
    let mut world = World::new(1, None);
    world.server.store.is_busy = false;
    let many = (4..200).map(|number| (number, Stream::new(number)));
    world.server.store.streams.get_mut().extend(many);
    world.catch_up();
    let bytes = |world: &World| -> usize {
        let state = world.bucket.state();
        let own = state
            .objects
            .iter()
            .filter(|it| it.0.contains("checkpoints/"));
        own.map(|it| it.1.0.len()).sum()
    };
    let before = bytes(&world);
    for _ in 0..10 {
        let now = world.bucket.pass(0);
        world
            .server
            .store
            .streams
            .get_mut()
            .get_mut(&4)
            .unwrap()
            .publish_at(now);
        world.live(1, 10 * SECOND);
    }
    assert!(
        (1..5000).contains(&(bytes(&world) - before)),
        "{}",
        bytes(&world) - before
    );
    let findings = world.findings(u64::MAX);
    assert!(findings.len() == 199 && complete_until(&findings).is_some());
}

/// Amazon charges $0.005 per thousand writes or lists, and less than a tenth of that for reads.
#[test]
fn an_idle_server_costs_less_than_half_a_dollar_a_month() {
    let mut world = busy_world();
    world.live(14, HOUR);
    let before = world.bucket.state().price;
    world.live(6 * 360, 10 * SECOND);
    let dollars = (world.bucket.state().price - before) * 4.0 * 31.0;
    assert!((0.1..0.45).contains(&dollars), "{dollars}");
}

#[test]
fn an_emptied_bucket_is_filled_again() {
    let mut world = busy_world();
    world.bucket.state().objects.clear();
    world.catch_up();
    let damage = world.server.archiver.alerts.damaged.as_deref();
    assert!(damage.is_some_and(|text| text.contains("were deleted")));
}

#[test]
fn verify_names_a_damaged_or_missing_object_of_each_kind() {
    let world = busy_world();
    let deployment = world.deployment();
    let stream = (1..=3)
        .max_by_key(|it| deployment.manifests(*it).unwrap().len())
        .unwrap();
    let manifests = deployment.manifests(stream).unwrap();
    let segment = deployment
        .manifest(manifests.last().unwrap())
        .unwrap()
        .inventory
        .segments[0]
        .name
        .path(stream);
    for name in [
        &names(&world, "bundles/")[3],
        &manifests[1].path(),
        &segment,
    ]
    .map(|it| names(&world, it).remove(0))
    {
        let faults = || Vec::from_iter(verify(&deployment, &mut |_| {}).unwrap());
        let sound = world.bucket.state().objects.remove(&name).unwrap();
        let [missing] = &faults()[..] else {
            panic!("{:?}", faults())
        };
        assert!(
            name.starts_with(missing.split(' ').nth(2).unwrap().trim_end_matches('*')),
            "{missing}"
        );
        world
            .bucket
            .state()
            .objects
            .insert(name.clone(), (sound.0[1..].to_vec(), sound.1));
        assert_eq!(faults(), [format!("the object {name} is damaged")]);
        world.bucket.state().objects.insert(name, sound);
    }
}

#[test]
fn an_earlier_point_lacks_a_message_that_was_erased_later() {
    let mut world = busy_world();
    let before = world.bucket.pass(0);
    world
        .server
        .store
        .streams
        .get_mut()
        .values_mut()
        .for_each(|it| it.erase_any(true));
    world.crash();
    world.catch_up();
    let deployment = world.deployment();
    let mut reader = reader_of(&deployment);
    let manifests = deployment.manifests(1).unwrap();
    let then = reader
        .point(&manifests, before)
        .unwrap()
        .unwrap()
        .inventory
        .alive;
    let restored = reader
        .point_to_restore(&manifests, before)
        .unwrap()
        .unwrap()
        .inventory
        .alive;
    assert_eq!(
        Vec::from_iter(then - restored),
        [world.server.store.streams.borrow()[&1].erased[0].sequence]
    );
}

#[test]
fn an_object_opens_only_whole_under_its_name_and_with_its_key() {
    let keys = [None, Some("one"), Some("two")].map(|it| MasterKey::new(it, 1));
    let content = vec![7; (128 << 10) + 50];
    for (own, key) in keys.iter().enumerate().take(2) {
        let object = seal(key, "a", &content);
        for (other, key) in keys.iter().enumerate() {
            assert_eq!(
                open(key, "a", object.clone()).ok(),
                (other == own).then(|| content.clone())
            );
        }
        assert!(open(key, "b", object.clone()).is_err());
        for place in (0..64).chain(object.len() - 64..object.len()) {
            let mut changed = object.clone();
            changed[place] ^= 1;
            assert!(
                open(key, "a", changed).is_err()
                    && open(key, "a", object[..place].to_vec()).is_err(),
                "{place}"
            );
        }
    }
}
