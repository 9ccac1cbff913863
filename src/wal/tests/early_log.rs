//! The limits of what is acknowledged before its flush.

use super::owners::Doing;
use super::world::{PLAIN, Task, World};
use crate::testing::Job;
use std::time::Duration;

/// A stream whose mark is durable.
fn marked() -> World {
    let mut world = World::new(1, 1, |_| {});
    world.writes_early = true;
    for _ in 0..10 {
        world.commit(PLAIN, 100);
        world.wait(Duration::from_millis(5));
    }
    world
}

/// Only the page cache takes writes. Returns whether the commit batch is done then.
fn is_done_without_flush(world: &mut World) -> bool {
    world.turn();
    let is_early =
        |it: &(usize, Task)| matches!(&it.1, Task::Job(Job::Write(it)) if it.file.is_early_log());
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
fn a_full_early_log_overwrites_nothing_that_is_not_flushed() {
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
