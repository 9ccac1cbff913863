//! Tests the limits on what is acknowledged before its fsync.

use super::owners::Doing;
use super::world::{PLAIN, Task, World};
use crate::testing::DiskJob;
use bytes::Bytes;
use std::time::Duration;
use trunkline_log::{FileError, FileOp, FileResult, WRITTEN_EARLY};

/// A world with a stream whose mark is durable.
fn marked() -> World {
    let mut world = World::new(1, 1, |_| {});
    world.writes_early = true;
    for _ in 0..10 {
        world.commit(PLAIN, 100);
        world.wait(Duration::from_millis(5));
    }
    world
}

/// Completes only the writes to the page cache. Returns whether the commit batch is then done.
fn is_done_without_flush(world: &mut World) -> bool {
    world.turn();
    let is_early = |it: &(usize, Task)| matches!(&it.1, Task::Job(DiskJob::Write(it)) if it.file.is_early_log());
    if let Some(place) = world.tasks.iter().position(is_early) {
        world.work_on(place);
        world.turn();
    }
    world.streams[&PLAIN].doing.is_none()
}

#[test]
fn a_disk_that_stands_still_stops_the_acknowledgements_after_a_second() {
    let mut world = marked();
    for tenths in 0..=10 {
        world.commit(PLAIN, 100);
        assert_eq!(is_done_without_flush(&mut world), tenths < 10);
        world.now = world.now.after(Duration::from_millis(100));
    }
    world.come_to_rest();
}

#[test]
fn a_full_early_log_overwrites_nothing_that_is_not_fsynced() {
    let mut world = marked();
    let done = (0..100).take_while(|_| {
        world.commit(PLAIN, 1000);
        let is_done = is_done_without_flush(&mut world);
        (0..10).for_each(|_| world.check_a_crash());
        is_done
    });
    assert!((8..16).contains(&done.count()));
    world.come_to_rest();
}

#[test]
fn an_erased_message_leaves_the_early_log() {
    let mut world = marked();
    let secret = world.commit(PLAIN, 100);
    assert!(is_done_without_flush(&mut world) && world.disk.contains(&secret));
    world.begin(PLAIN, Doing::Erase(1000..1100));
    while world.streams[&PLAIN].doing.is_some() {
        world.turn();
        assert!(!world.tasks.is_empty());
        world.work();
    }
    assert!(!world.disk.contains(&secret));
}

#[test]
fn a_clean_stop_leaves_no_mark() {
    let mut world = marked();
    world.commit(PLAIN, 100);
    assert!(is_done_without_flush(&mut world));
    world.stop();
    assert!(world.disk.files.is_empty());
}

/// Starts a commit batch that is too large for the early log. Returns its write and its fsync,
/// whose results the caller must report.
fn begin_burst(world: &mut World) -> [FileOp; 2] {
    world.settle();
    world.commit(PLAIN, 300 << 10);
    loop {
        world.turn();
        let is_burst = |it: &(usize, Task)| matches!(it.1, Task::Orders(..));
        let place = world.tasks.iter().position(is_burst);
        match place.map(|place| world.tasks.remove(place).1) {
            Some(Task::Orders(_, orders)) => return orders.try_into().unwrap(),
            _ => world.work(),
        }
    }
}

fn report(world: &mut World, order: &FileOp, mut result: FileResult) -> FileResult {
    world.wals[0].handle_file_result(PLAIN, order.ticket, &mut result, world.now);
    world.settle();
    result
}

/// Whether startup would report the stream as suspect: after the process is killed, and after a
/// power loss.
fn suspicions(world: &mut World) -> [bool; 2] {
    [0, 1].map(|power_cuts| {
        let cuts = world.disk.power_cuts + power_cuts;
        let disk = std::iter::repeat_with(|| world.crashed()).find(|it| it.power_cuts == cuts);
        world.replay(&disk.unwrap()).suspect.contains(&PLAIN)
    })
}

#[test]
fn a_burst_keeps_its_mark_until_it_is_fsynced() {
    let mut world = marked();
    let [write, flush] = begin_burst(&mut world);
    assert!(write.reports_early);
    assert_eq!(
        report(&mut world, &write, Ok(Bytes::new())),
        Ok(WRITTEN_EARLY)
    );
    world.wait(Duration::from_secs(600));
    assert_eq!(suspicions(&mut world), [false, true]);
    assert_eq!(
        report(&mut world, &flush, Ok(Bytes::new())),
        Ok(Bytes::new())
    );
    world.wait(Duration::from_secs(120));
    assert_eq!(suspicions(&mut world), [false, false]);
}

#[test]
fn after_the_failed_fsync_of_a_burst_even_a_clean_stop_leaves_the_stream_suspect() {
    let mut world = marked();
    let [write, flush] = begin_burst(&mut world);
    assert_eq!(
        report(&mut world, &write, Ok(Bytes::new())),
        Ok(WRITTEN_EARLY)
    );
    assert!(report(&mut world, &flush, Err(FileError::Failed)).is_err());
    assert!(!world.wals[0].detach_stream(PLAIN, PLAIN, world.now));
    world.wals[0].stop(world.now);
    world.settle();
    assert!(world.wals[0].is_stopped());
    assert_eq!(suspicions(&mut world), [true, true]);
}

#[test]
fn a_burst_waits_for_its_fsync_without_a_mark() {
    let mut world = marked();
    world.wait(Duration::from_secs(120));
    let [write, _] = begin_burst(&mut world);
    assert!(!write.reports_early);
    assert_eq!(
        report(&mut world, &write, Ok(Bytes::new())),
        Ok(Bytes::new())
    );
}

#[test]
fn a_burst_waits_for_its_fsync_if_the_marks_go_during_its_write() {
    let mut world = marked();
    let [write, _] = begin_burst(&mut world);
    world.wait(Duration::from_secs(120));
    assert!(write.reports_early);
    assert_eq!(
        report(&mut world, &write, Ok(Bytes::new())),
        Ok(Bytes::new())
    );
}

#[test]
fn a_stream_with_nothing_but_bursts_is_answered_early() {
    let mut world = World::new(1, 1, |_| {});
    world.writes_early = true;
    for _ in 0..4 {
        world.commit(PLAIN, 300 << 10);
        world.settle();
    }
    assert!(begin_burst(&mut world)[0].reports_early);
}
