//! The broker's files with atomics, in the orders of loads and stores that a weakly ordered
//! processor may show. x86, and ARM emulated on it, would hide a missing fence.
#![expect(dead_code, reason = "the broker uses more of these files")]

#[path = "../../src/routing/lanes/board.rs"]
mod board;
#[path = "../../src/routing/lanes/debt.rs"]
mod debt;
#[path = "../../src/runtime/sleep_state.rs"]
mod sleep_state;

use board::Board;
use debt::Debt;
use loom::sync::atomic::{self, AtomicUsize, Ordering};
use loom::thread::{self, JoinHandle};
use sleep_state::{Fenced, SleepState};
use std::sync::Arc;
use trunkline_base::clock::MonoTime;
use trunkline_base::ids::{ShardId, ShardSet};

/// A lane or a mailbox, with no more order than a queue must give.
#[derive(Default)]
struct Queue(AtomicUsize);

impl Queue {
    fn push(&self) {
        self.0.store(1, Ordering::Release);
    }

    fn has_item(&self) -> bool {
        self.0.load(Ordering::Acquire) > 0
    }
}

/// The state that a shard shares with those that send to it.
#[derive(Default)]
struct Shared {
    queues: [Queue; 2],
    board: Board,
    debt: Debt,
    state: SleepState,
}

fn model(test: fn(&Arc<Shared>)) {
    loom::model(move || test(&Arc::default()));
}

fn spawn<T: Send + 'static>(
    shared: &Arc<Shared>,
    act: impl FnOnce(&Shared) -> T + Send + 'static,
) -> JoinHandle<T> {
    let shared = Arc::clone(shared);
    thread::spawn(move || act(&shared))
}

#[test]
fn a_posted_lane_has_its_parcel_and_no_post_is_lost() {
    model(|it| {
        let senders = [0, 1].map(ShardId).map(|shard| {
            spawn(it, move |it| {
                it.queues[shard.index()].push();
                it.board.post(shard);
            })
        });
        let reader = spawn(it, |it| {
            let mut watched = ShardSet::EMPTY;
            it.board.move_posted_to(&mut watched);
            assert!(
                watched
                    .iter()
                    .all(|shard| it.queues[shard.index()].has_item())
            );
            watched
        });
        let mut watched = reader.join().expect("no panic");
        for sender in senders {
            sender.join().expect("no panic");
        }
        it.board.move_posted_to(&mut watched);
        assert_eq!(watched.len(), 2);
    });
}

#[test]
fn a_parcel_whose_effect_is_visible_is_owed_or_on_its_lane() {
    model(|it| {
        spawn(it, |it| {
            if it.queues[0].has_item() {
                assert!(it.board.posted().contains(ShardId(0)));
                assert!(it.debt.oldest() == MonoTime::ZERO || it.queues[1].has_item());
            }
        });
        it.debt.set(MonoTime::ZERO);
        it.board.post(ShardId(0));
        it.queues.iter().for_each(Queue::push);
        it.debt.clear();
    });
}

#[test]
fn a_shard_with_sessions_sees_a_parcel_or_is_woken() {
    model(|it| {
        it.state.prepare_to_sleep(true);
        it.state.wake_up();
        let sender = spawn(it, |it| {
            it.queues[0].push();
            it.state.claim_wakeup(Fenced::issue(), true)
        });
        it.state.prepare_to_sleep(false);
        assert!(it.queues[0].has_item() | sender.join().expect("no panic"));
    });
}

#[test]
fn an_unused_shard_sees_its_mail_or_is_woken() {
    model(|it| {
        let sender = spawn(it, |it| {
            it.state.claim_wakeup(it.state.announce_mail(), false)
        });
        it.state.prepare_to_sleep(true);
        assert!(it.state.has_mail() | sender.join().expect("no panic"));
    });
}

#[test]
fn mail_that_comes_while_the_flag_is_cleared_is_seen_or_stays_announced() {
    model(|it| {
        it.state.announce_mail();
        let reader = spawn(it, |it| {
            it.state.clear_mail();
            it.queues[0].has_item()
        });
        it.queues[0].push();
        it.state.announce_mail();
        assert!(reader.join().expect("no panic") || it.state.has_mail());
    });
}
