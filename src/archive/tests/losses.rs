//! Tests that the collector keeps the last point before a loss until the loss is dismissed.

use super::bucket::{HOUR, SECOND};
use super::busy_world;
use super::store::Stream;
use super::world::{World, reader_of};
use crate::checkpoint_scan::{ArchiveStatus, complete_until};
use crate::losses::{ArchivedLoss, dismiss};
use crate::verify::verify;
use trunkline_log::{LOSSES_STATE, Loss, LossCause, Losses, SavedState};

/// Replaces stream 1 with an empty one that lists the loss. Returns how many messages it had.
fn lose_everything(world: &mut World) -> u64 {
    let mut losses = Losses::default();
    losses.add(Loss {
        cause: LossCause::LostMajority,
        sequences: 1..=1_000_000,
        found_at: world.bucket.pass(0),
        last_time: 0,
    });
    let mut empty = Stream::new(9);
    // As on a real server, the sequences continue above the lost ones.
    empty.run.skip_far();
    empty.run.log.put_state(LOSSES_STATE, &losses.to_state());
    let state = SavedState {
        value: losses.to_state(),
        changes: Vec::new(),
    };
    empty.run.model.states.insert(LOSSES_STATE.into(), state);
    let earlier = world.server.store.streams.get_mut().insert(1, empty);
    world.catch_up();
    earlier.unwrap().run.model.messages.len() as u64
}

fn losses(world: &World) -> Vec<ArchivedLoss> {
    world.findings(u64::MAX).remove(0).losses
}

/// Runs long enough for the stream to get several manifests and for the history to expire.
fn pass_days(world: &mut World) {
    for _ in 0..3 {
        let stream = world.server.store.streams.get_mut().get_mut(&1).unwrap();
        stream.run.log.put_state(b"c.", b"a consumer");
        world.live(2, 10 * SECOND);
        world.live(30, HOUR);
    }
}

#[test]
fn the_point_before_a_loss_outlives_the_history_and_a_second_loss() {
    let mut world = busy_world();
    let messages = lose_everything(&mut world);
    pass_days(&mut world);
    assert_eq!(lose_everything(&mut world), 0);
    pass_days(&mut world);

    let [loss] = &losses(&world)[..] else {
        panic!("{:?}", losses(&world));
    };
    assert!(messages > 0 && loss.messages == messages);
    assert_eq!(complete_until(&world.findings(u64::MAX)), None);
    let deployment = world.deployment();
    assert_eq!(verify(&deployment, &mut |_| {}), Ok([].into()));
    let then = world.findings(loss.point_time).remove(0);
    assert!(
        matches!(then.status, ArchiveStatus::Complete(_)),
        "{then:?}"
    );
    let mut reader = reader_of(&deployment);
    let point = reader
        .point(&then.manifests, loss.point_time)
        .unwrap()
        .unwrap();
    assert_eq!(point.inventory.alive.len(), messages);
    assert_eq!(reader.messages(1, &point, &mut |_, _| Ok(())), Ok(0));

    dismiss(&deployment, loss.id).unwrap();
    assert!(complete_until(&world.findings(u64::MAX)).is_some());
    world.live(60, HOUR);
    assert_eq!(deployment.manifests(1).unwrap().len(), 1);
    assert_eq!(deployment.segments(1), Ok([].into()));
}

#[test]
fn the_point_before_a_loss_outlives_the_deletion_of_its_stream() {
    let mut world = busy_world();
    let messages = lose_everything(&mut world);
    pass_days(&mut world);
    world.server.store.streams.get_mut().remove(&1);
    world.server.store.deleted.push(1);
    world.live(80, HOUR);
    let loss = losses(&world).remove(0);
    assert_eq!(loss.messages, messages);
    assert_eq!(verify(&world.deployment(), &mut |_| {}), Ok([].into()));

    dismiss(&world.deployment(), loss.id).unwrap();
    world.live(60, HOUR);
    assert_eq!(world.deployment().streams().unwrap(), [2, 3]);
}
