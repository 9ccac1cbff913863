//! Seeded random histories with crashes, failures and corruption.

use super::owners::Doing;
use super::world::{PLAIN, World};
use crate::BLOCK;
use crate::Suspicion;
use crate::format::ParsedBatch;
use std::time::Duration;
use trunkline_log::testing::seeds;

fn world(seed: u64) -> World {
    World::new(
        seed,
        1 + usize::from(!seed.is_multiple_of(3)) * 2,
        |settings| {
            settings.cipher = World::cipher(seed).filter(|_| seed % 4 == 1);
        },
    )
}

/// Performs one random event of an owner, the disk or the clock.
fn step(world: &mut World) {
    let voter = world.below(5) as u64;
    let plain = PLAIN + world.below(3) as u64;
    let bytes = match world.below(40) {
        0 => 33_000 + world.below(20_000),
        1..5 => 40 + world.below(9000),
        _ => 40 + world.below(300),
    };
    let count = world.below(4);
    let shard = world.below(world.wals.len());
    let length = world
        .streams
        .get(&plain)
        .map_or(0, |it| it.acknowledged.len());
    world.wants_flush = world.writes_early && world.below(10) == 0;
    match world.below(200) {
        0..36 => {
            let data = (0..count).map(|_| world.noise(bytes)).collect();
            let replaced = world.below(12).saturating_sub(9);
            world.voter(voter, |it| Some(it.append(voter, replaced, data)));
        }
        36..48 => world.voter(voter, |it| it.store(voter, count, false)),
        48 => world.voter(voter, |it| it.store(voter, count, true)),
        49..51 => world.voter(voter, |it| it.member.is_some().then(|| it.end(voter))),
        51..59 => world.move_voter(voter, shard),
        59..90 => drop(world.commit(plain, bytes)),
        90 if length > 80 => {
            let start = world.below(length - 60);
            world.begin(plain, Doing::Erase(start..start + 20));
        }
        91 => world.begin(plain, Doing::Read),
        92 => world.begin(plain, [Doing::Remove, Doing::Leave][count.min(1)].clone()),
        94..98 => {
            let millis = [1, 150, 1100, 3500][count];
            world.now = world.now.after(Duration::from_millis(millis));
        }
        _ => world.work(),
    }
    if world.below(3) > 0 {
        world.turn();
    }
}

#[test]
fn a_crash_at_any_step_loses_nothing() {
    for seed in seeds(6) {
        let mut world = world(seed);
        for _ in 0..700 {
            step(&mut world);
            world.check_a_crash();
        }
        world.come_to_rest();
    }
}

#[test]
fn only_a_power_cut_takes_what_was_written_early_and_its_streams_are_named() {
    let mut news = 0;
    let mut losses = 0;
    for seed in seeds(8) {
        let mut world = world(seed);
        world.writes_early = true;
        for _ in 0..700 {
            step(&mut world);
            world.now = world.now.after(Duration::from_micros(100));
            world.work();
            world.turn();
            world.check_a_crash();
        }
        world.come_to_rest();
        let mut names = world.disk.files.keys();
        assert!(!names.any(|it| it.is_early_log() || it.is_marks()));
        news += world.written_news;
        losses += world.losses.get();
    }
    assert!(news > 0 && losses > 0, "{news} {losses}");
}

#[test]
fn expensive_starts_follow_each_other_with_failures_and_any_count_of_shards() {
    for seed in seeds(24) {
        let mut world = world(seed);
        world.writes_early = seed % 5 < 2;
        for _ in 0..8 {
            let steps = [5, 30, 200, 600][world.below(4)];
            let from = world.below(200) as u64;
            world.failing = world.done + from..world.done + from + world.below(30) as u64;
            for count in 0..steps {
                step(&mut world);
                if count % 50 == 0 {
                    world.check_a_crash();
                }
            }
            match world.below(6) {
                0 => world.stop(),
                1 => {
                    world.failing = 0..0;
                    world.come_to_rest();
                    let run = world.disk.applied_run;
                    assert!(world.disk.files.keys().all(|name| name.run == run));
                }
                _ => {}
            }
            let shards = 1 + world.below(3);
            world.restart(shards);
        }
    }
}

#[test]
fn expensive_each_order_may_fail_once() {
    for failing in 0..200 {
        let mut world = world(2);
        world.failing = failing..failing + 1;
        while world.done < failing + 40 {
            step(&mut world);
        }
        world.check_a_crash();
        world.failing = 0..0;
        world.come_to_rest();
    }
}

#[test]
fn damage_of_a_block_loses_only_the_members_in_its_batch() {
    let mut losses = 0;
    for seed in seeds(6) {
        let mut world = world(seed);
        (0..500).for_each(|_| step(&mut world));
        world.wait(Duration::from_millis(1500));
        // Erasures may still be writing.
        world.wait(Duration::from_secs(5));
        let mut disk = world.crashed();
        for (name, bytes) in &world.disk.files {
            let mut batch = (0..0, Vec::new());
            for at in (0..bytes.len()).step_by(BLOCK) {
                if let Some(mut found) = ParsedBatch::parse(&bytes[at..], name.wal_id) {
                    let cipher = world.settings.cipher.as_deref();
                    found.decrypt(name.wal_id, cipher).unwrap();
                    let streams = found.content().unwrap().records.into_iter().map(|it| it.0);
                    batch = (at..at + found.blocks() * BLOCK, streams.collect());
                }
                if !batch.0.contains(&at) {
                    continue;
                }
                disk.files.get_mut(name).unwrap()[at] ^= 1;
                let replay = world.replay(&disk);
                disk.files.get_mut(name).unwrap()[at] ^= 1;
                world.check_members(&replay);
                // Without the newest batch, the files that it retired appear to be missing.
                let is_known = replay.damage.iter().all(|it| it.streams.is_some());
                assert!(is_known || batch.1.is_empty(), "{name} at {at}");
                assert!(!is_known || replay.lost.iter().all(|it| batch.1.contains(it)));
                assert!(replay.lost.is_empty() || !replay.damage.is_empty());
                losses += replay.lost.len();
            }
        }
    }
    assert!(losses > 0);
}

#[test]
fn damage_to_the_last_write_is_never_taken_for_a_whole_log() {
    let mut hit = 0;
    for seed in seeds(20) {
        let mut world = world(seed);
        (0..300).for_each(|_| step(&mut world));
        world.settle();
        world.append(0, 5000);
        world.settle();
        for (name, bytes) in world.disk.files.clone() {
            for at in (0..bytes.len()).step_by(BLOCK) {
                let mut disk = world.crashed();
                disk.files.get_mut(&name).unwrap()[at..][..BLOCK].fill(0);
                let mut replay = world.replay(&disk);
                let suspects = replay
                    .members
                    .iter()
                    .filter(|it| it.1.state.suspicion != Suspicion::None);
                let suspects: Vec<u64> = suspects.map(|(stream, _)| *stream).collect();
                // After a power loss, a member is suspect even if it is not lost.
                hit += suspects.len();
                replay.lost.extend(suspects);
                let absent = world
                    .voters
                    .keys()
                    .filter(|it| !replay.members.contains_key(it));
                replay.lost.extend(absent.copied().collect::<Vec<u64>>());
                world.check_members(&replay);
            }
        }
    }
    assert!(hit > 0);
}

#[test]
fn a_missing_or_cut_file_is_never_silently_wrong() {
    for seed in seeds(20) {
        let mut world = world(seed);
        (0..500).for_each(|_| step(&mut world));
        world.settle();
        for (name, bytes) in world.disk.files.clone() {
            for length in [None, Some(0), Some(bytes.len() / 2)] {
                let mut disk = world.crashed();
                disk.files.remove(&name);
                disk.files
                    .extend(length.map(|length| (name, bytes[..length].to_vec())));
                let mut replay = world.replay(&disk);
                // A member of which nothing is left also counts as lost.
                let absent = world
                    .voters
                    .keys()
                    .filter(|it| !replay.members.contains_key(it));
                replay.lost.extend(absent.copied().collect::<Vec<u64>>());
                world.check_members(&replay);
            }
        }
    }
}

#[test]
fn expensive_the_files_stay_within_their_limit() {
    for seed in seeds(4) {
        let mut world = World::new(seed, 1, |settings| settings.bytes_max = 1 << 20);
        let mut most = 0;
        for _ in 0..4000 {
            let voter = world.below(20) as u64;
            let bytes = 40 + world.below(2000);
            world.append(voter, bytes);
            world.commit(PLAIN + voter % 3, bytes);
            // Some owners store only when asked to, and one keeps its last entries forever.
            world.voter(voter, |it| {
                let is_due = it.is_asked || voter > 2;
                is_due.then(|| it.store(voter, 2, false)).flatten()
            });
            (0..3).for_each(|_| {
                world.turn();
                world.work();
            });
            world.now = world.now.after(Duration::from_millis(1));
            most = most.max(world.disk.bytes());
        }
        assert!((512 << 10..=1 << 20).contains(&most), "{most}");
        let figures = world.wals[0].metrics();
        assert!(
            figures.rewritten_bytes < figures.written_bytes / 20,
            "{figures:?}"
        );
        (0..20).for_each(|voter| world.voter(voter, |it| it.store(voter, 0, false)));
        world.come_to_rest();
        assert!(
            world.disk.bytes() <= 4 * (32 << 10),
            "{:?}",
            world.disk.files.keys()
        );
    }
}
