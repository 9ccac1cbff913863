//! Tests individual scenarios in the life of a WAL.

use super::owners::Doing;
use super::world::{PLAIN, Task, World};
use crate::testing::DiskJob;
use crate::{BLOCK, FileName, ReplayReader, Suspicion, WalJob, WrongKey};
use std::time::Duration;
use trunkline_base::clock::MonoTime;

const SECOND: Duration = Duration::from_secs(1);

/// A world with a stream whose next small commit batches are deferred.
fn busy() -> World {
    let mut world = World::new(1, 2, |_| {});
    world.commit(PLAIN, 100);
    world.settle();
    world
}

#[test]
fn a_name_names_its_file() {
    let name = FileName::parse("3-00000000000000ab-63-256").unwrap();
    assert_eq!((name.run, name.wal_id, name.bytes()), (3, 0xab, 256 << 10));
    for text in [
        "3-ab-1-256",
        "3-00000000000000ab-66-256",
        "3-00000000000000ab-1-256.new",
        "",
    ] {
        assert_eq!(FileName::parse(text), None, "{text}");
    }
}

#[test]
fn a_quiet_shard_has_no_file_and_no_timer() {
    let mut world = World::new(1, 1, |settings| settings.busy_commit_batches = Some(100));
    for _ in 0..300 {
        world.commit(PLAIN, 100);
        world.wait(SECOND / 5);
    }
    assert!(world.disk.files.is_empty() && world.wals[0].next_time() == MonoTime::NEVER);
}

#[test]
fn the_updates_of_a_turn_share_a_write_and_a_stored_base_needs_none() {
    let mut world = World::new(1, 1, |_| {});
    world.append(0, 10);
    world.come_to_rest();
    let before = world.wals[0].metrics().batches;
    (0..20).for_each(|voter| drop(world.append(voter, 10)));
    world.settle();
    world.voter(0, |it| it.store(0, 0, false));
    world.settle();
    assert_eq!(world.wals[0].metrics().batches, before + 1);
}

#[test]
fn a_write_that_lacks_its_first_or_last_block_was_interrupted() {
    let mut world = World::new(1, 1, |settings| {
        settings.file_bytes_min = 256 << 10;
        settings.bytes_max = 4 << 20;
    });
    world.append(0, 100);
    world.settle();
    let before = world.disk.files.clone();
    world.append(0, 3 * BLOCK);
    world.settle();
    let after = world.disk.files.clone();

    let mut changed = after
        .iter()
        .filter(|(name, bytes)| before[*name] != **bytes);
    let (name, written) = changed.next().unwrap();
    assert!(changed.next().is_none(), "one write follows the first");
    let blocks = (0..written.len()).step_by(BLOCK).map(|at| at..at + BLOCK);
    let blocks: Vec<_> = blocks
        .filter(|block| before[name][block.clone()] != written[block.clone()])
        .collect();

    let suspicions = blocks.iter().map(|block| {
        let mut disk = world.crashed();
        disk.power_cuts += 1;
        let file = disk.files.get_mut(name).unwrap();
        file[block.clone()].copy_from_slice(&before[name][block.clone()]);
        let replay = world.replay(&disk);
        assert_eq!(replay.damage, []);
        replay.members[&0].state.suspicion
    });
    let end = Suspicion::Interrupted;
    let middle = Suspicion::Torn;
    assert_eq!(
        suspicions.collect::<Vec<_>>(),
        [end, middle, middle, middle, end]
    );
}

#[test]
fn thousands_of_members_are_found_again() {
    let mut world = World::new(1, 1, |_| {});
    (0..3000).for_each(|voter| drop(world.append(voter, 10)));
    for _ in 0..2 {
        for _ in 0..200 {
            world.append(0, 5000);
            world.settle();
            world.voter(0, |it| it.store(0, 0, false));
        }
        world.come_to_rest();
        world.restart(1);
    }
}

#[test]
fn an_update_beyond_the_limit_is_whole_or_absent() {
    let mut world = World::new(1, 1, |_| {});
    world.append(0, 10);
    let data = (0..12).map(|_| world.noise(256 << 10)).collect();
    world.voter(0, |it| Some(it.append(0, 1, data)));
    while !world.voters[&0].is_idle() {
        world.turn();
        world.check_a_crash();
        world.work();
    }
    world.voter(0, |it| it.store(0, 0, false));
    world.come_to_rest();
    assert!(world.disk.bytes() <= 320 << 10);
}

#[test]
fn deferred_commit_batches_reach_their_segment_in_one_write() {
    let mut world = busy();
    for _ in 0..5 {
        world.commit(PLAIN, 100);
        world.settle();
    }
    let lengths = |world: &World| {
        let stream = &world.streams[&PLAIN];
        (stream.acknowledged.len(), stream.segment.len())
    };
    assert_eq!(lengths(&world), (600, 100));
    assert_eq!(world.wals[0].metrics().write_behind_bytes, 500);
    // A large commit batch writes the pending bytes along with its own.
    let done = world.done;
    world.commit(PLAIN, 40_000);
    world.settle();
    assert_eq!((lengths(&world), world.done), ((40_600, 40_600), done + 1));
    world.commit(PLAIN, 100);
    world.wait(6 * SECOND);
    assert_eq!(lengths(&world), (40_700, 40_700));
}

#[test]
fn a_failing_segment_keeps_its_bytes_and_stops_no_other_stream() {
    let mut world = busy();
    let data = world.commit(PLAIN, 100);
    world.are_segments_failing = true;
    for _ in 0..300 {
        world.append(0, 100);
        world.voter(0, |it| it.store(0, 0, false));
        world.wait(SECOND / 10);
    }
    assert!(world.disk.bytes() <= 320 << 10 && world.disk.contains(&data));
    world.check_a_crash();
    world.commit(PLAIN, 100);
    world.settle();
    assert!(
        world.streams[&PLAIN].has_leftovers,
        "the commit batch has failed"
    );
    world.begin(PLAIN, Doing::Remove);
    world.come_to_rest();
    assert!(world.streams[&PLAIN].acknowledged.is_empty() && !world.disk.contains(&data));
}

#[test]
fn a_failing_wal_notifies_members_and_lets_commit_batches_go_to_their_segments() {
    let mut world = busy();
    let files = std::mem::take(&mut world.disk.files);
    world.disk.bytes_max = Some(0);
    world.append(0, 100);
    for _ in 0..2 {
        world.commit(PLAIN, 100);
        world.wait(3 * SECOND);
    }
    assert!(world.voters[&0].has_fault && world.wals[0].write_error().is_some());
    assert_eq!(world.streams[&PLAIN].acknowledged.len(), 300);
    world.disk.files = files;
    world.disk.bytes_max = None;
    world.come_to_rest();
}

#[test]
fn members_go_on_and_start_again_on_a_full_disk() {
    let mut world = World::new(1, 1, |_| {});
    world.disk.bytes_max = Some(64 << 10);
    for _ in 0..3 {
        for count in 0..200 {
            world.append(count % 4, 300);
            world.settle();
            assert!(world.voters.values().all(|it| it.is_idle()), "{count}");
            world.voter(count % 4, |it| it.store(count % 4, 1, false));
        }
        world.restart(1);
    }
}

#[test]
fn entries_that_nearly_fill_the_files_are_not_written_again_for_ever() {
    for bytes in (10_000..70_000).step_by(1500) {
        let mut world = World::new(1, 1, |settings| settings.bytes_max = 0);
        for count in 0..40 {
            world.append(0, if count < 4 { bytes / 4 } else { 10 });
            world.settle();
        }
        world.come_to_rest();
    }
}

#[test]
fn a_full_disk_gives_a_short_file_when_it_has_no_space_for_a_long_one() {
    let mut world = World::new(1, 1, |_| {});
    world.disk.bytes_max = Some(64 << 10);
    // Entries of this size require a second file of 64 KiB, and the third entry does not fit in the
    // first file.
    for count in 0..3 {
        world.append(0, 6000);
        world.wait(2 * SECOND);
        assert!(world.voters[&0].is_idle(), "{count}");
    }
    world.check_a_crash();
}

#[test]
fn an_overwrite_waits_until_the_wal_has_no_trace() {
    let mut world = busy();
    world.append(0, 100);
    let secret = world.commit(PLAIN, 100);
    for _ in 0..12 {
        world.settle();
        world.commit(PLAIN, 100);
    }
    world.settle();
    assert!(world.disk.contains(&secret));
    world.begin(PLAIN, Doing::Erase(100..200));
    while !world
        .tasks
        .iter()
        .any(|it| matches!(it.1, Task::Orders(..)))
    {
        world.work();
        world.check_a_crash();
        world.turn();
    }
    assert!(!world.disk.contains(&secret));
    world.come_to_rest();
}

#[test]
fn erased_ended_and_moved_entries_leave_no_trace() {
    for way in 0..5 {
        let mut world = busy();
        let kept = world.append(1, 100);
        let secret = world.append(0, 100);
        let secret = if way < 3 {
            secret
        } else {
            world.commit(PLAIN, 100)
        };
        world.wait(2 * SECOND);
        assert!(world.disk.contains(&secret));
        match way {
            0 => world.voter(0, |it| it.store(0, 0, true)),
            1 => world.voter(0, |it| Some(it.end(0))),
            2 => {
                world.voter(0, |it| it.store(0, 0, false));
                world.move_voter(0, 1);
                world.append(0, 10);
            }
            3 => world.begin(PLAIN, Doing::Remove),
            _ => world.begin(PLAIN, Doing::Leave),
        }
        world.wait(4 * SECOND);
        assert!(
            !world.disk.contains(&secret) && world.disk.contains(&kept),
            "{way}"
        );
        world.come_to_rest();
    }
}

/// A WAL that is about to zero about 10 MiB for a deleted stream, and has an unreplicated stream.
fn erasing_much() -> World {
    let mut world = World::new(1, 1, |settings| {
        settings.bytes_max = 20 << 20;
        settings.file_bytes_min = 4 << 20;
    });
    world.commit(PLAIN, 100);
    world.settle();
    for _ in 0..21 {
        world.append(0, 512 << 10);
        world.settle();
        world.voter(0, |it| it.store(0, 0, false));
    }
    world.voter(0, |it| Some(it.end(0)));
    world.settle();
    world.now = world.now.after(3 * SECOND);
    world
}

#[test]
fn files_are_zeroed_one_at_a_time() {
    let mut world = erasing_much();
    let mut zeroed = 0;
    let is_zero = |task: &Task| matches!(task, Task::Job(DiskJob::Job(_, WalJob::Zero { .. })));
    world.turn();
    while !world.tasks.is_empty() {
        assert!(world.tasks.iter().filter(|it| is_zero(&it.1)).count() <= 1);
        // Zeroing completes last.
        let other = world.tasks.iter().position(|it| !is_zero(&it.1));
        zeroed += usize::from(other.is_none());
        world.work_on(other.unwrap_or(0));
        world.turn();
    }
    assert!(zeroed > 1, "{zeroed}");
}

#[test]
fn expensive_a_large_erasure_puts_off_the_next_one_only_for_deleted_streams() {
    for way in 0..3 {
        let mut world = erasing_much();
        world.settle();
        let secret = match way {
            0 => world.commit(PLAIN, 100),
            _ => world.append(1, 100),
        };
        world.settle();
        match way {
            0 => world.begin(PLAIN, Doing::Remove),
            1 => world.voter(1, |it| Some(it.end(1))),
            _ => world.voter(1, |it| it.store(1, 0, true)),
        }
        world.wait(4 * SECOND);
        assert_eq!(world.disk.contains(&secret), way < 2, "{way}");
        world.wait(2 * SECOND);
        assert!(!world.disk.contains(&secret), "{way}");
    }
}

#[test]
fn an_end_outlives_the_state_in_a_stalled_wal() {
    let mut world = World::new(1, 2, |_| {});
    world.append(0, 100);
    world.come_to_rest();
    world.move_voter(0, 1);
    world.move_voter(1, 1);
    world.voter(0, |it| Some(it.end(0)));
    for _ in 0..200 {
        world.append(1, 100);
        world.voter(1, |it| it.store(1, 0, false));
        world.turn();
        let is_due = |(shard, task): &(usize, Task)| {
            *shard == 1 || !matches!(task, Task::Job(DiskJob::Write(_)))
        };
        while let Some(place) = world.tasks.iter().position(is_due) {
            world.work_on(place);
            world.turn();
        }
    }
    world.tasks.retain(|(shard, _)| *shard == 1);
    assert!(world.voters[&0].is_idle());
    world.check_a_crash();
}

#[test]
fn a_clean_stop_without_members_leaves_no_file_whenever_it_crashes() {
    for commits in 0..30 {
        let mut world = busy();
        for _ in 0..commits {
            world.commit(PLAIN, 100);
            world.settle();
        }
        world.wals.iter_mut().for_each(|wal| wal.stop(world.now));
        while !world.wals.iter().all(|wal| wal.is_stopped()) {
            world.work();
            world.turn();
            world.check_a_crash();
        }
        assert!(world.disk.files.is_empty(), "{commits}");
        assert_eq!(world.streams[&PLAIN].segment.len(), 100 + commits * 100);
    }
}

#[test]
fn a_cipher_hides_entries_and_a_wrong_key_is_no_damage() {
    let mut world = World::new(1, 1, |settings| settings.cipher = World::cipher(1));
    let secret = world.append(0, 100);
    world.stop();
    assert!(!world.disk.contains(&secret));
    for cipher in [None, World::cipher(2)] {
        assert_eq!(world.disk.replay(cipher).err(), Some(WrongKey));
    }
}

#[test]
fn old_raft_logs_count_until_they_are_superseded() {
    let mut world = World::new(1, 1, |_| {});
    world.append(0, 100);
    let old = world.voters[&0].member.clone();
    let replay = |world: &World| {
        let mut reader = ReplayReader::new(world.disk.applied_run, None);
        reader.add_legacy(0, old.clone());
        reader.add_legacy(1, old.clone());
        reader.add_legacy(2, None);
        for (name, bytes) in &world.disk.files {
            reader.add_file(*name, bytes).unwrap();
        }
        reader.finish()
    };
    assert_eq!(replay(&world).members.get(&0), old.as_ref());
    world.append(0, 100);
    world.settle();
    let found = replay(&world);
    assert_eq!(found.members.get(&0), world.voters[&0].member.as_ref());
    assert!(found.members.contains_key(&1) && found.lost.contains(&2));
    world.restart(1);
    world.settle();
    let found = replay(&world);
    assert!(found.members.len() == 1 && found.lost.is_empty());
}

/// Each millisecond, the next member appends one small entry. Members store their entries when
/// asked to.
fn trickle(world: &mut World, members: u64, round: u64) {
    world.append(round % members, 100);
    for stream in 0..members {
        world.voter(stream, |it| {
            let is_asked = std::mem::take(&mut it.is_asked);
            is_asked.then(|| it.store(stream, 0, false))?
        });
    }
    world.now = world.now.after(SECOND / 1000);
}

#[test]
fn files_grow_with_the_count_of_streams_that_they_hurry() {
    let longest_kib = |members| {
        let mut world = World::new(1, 1, |settings| settings.bytes_max = 128 << 20);
        for round in 0..1500 {
            trickle(&mut world, members, round);
            world.settle();
        }
        world.disk.files.keys().map(|name| name.bytes() >> 10).max()
    };
    assert_eq!(longest_kib(1), Some(512));
    assert_eq!(longest_kib(4), Some(2048));
}

#[test]
fn files_do_not_grow_into_the_last_space_of_a_disk() {
    let mut world = World::new(1, 1, |settings| {
        settings.bytes_max = 128 << 20;
        settings.wal_count = 16;
    });
    world.wals[0].set_free_space(64 << 20);
    for round in 0..1500 {
        trickle(&mut world, 4, round);
        world.settle();
        assert!(world.disk.bytes() <= 1 << 20, "round {round}");
    }
}

#[test]
fn batches_do_not_wait_for_a_larger_file() {
    let mut world = World::new(1, 1, |settings| settings.bytes_max = 128 << 20);
    world.append(0, 100);
    world.settle();
    let is_quick = |(_, task): &(usize, Task)| matches!(task, Task::Job(DiskJob::Write(_)));
    for round in 0..100 {
        trickle(&mut world, 1, round);
        world.turn();
        while let Some(place) = world.tasks.iter().position(is_quick) {
            world.work_on(place);
            world.turn();
        }
        assert!(world.voters[&0].is_idle(), "round {round}");
    }
    assert_eq!(world.tasks.len(), 1, "a file is being made");
}
