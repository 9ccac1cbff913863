//! Tests of when a single message counts as holding back the ack floor.

use super::*;

/// Delivers three messages, and acks all but the second.
fn with_one_left(ack_wait: Nanos) -> World {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait,
        max_ack_pending: 100,
        max_waiting: 10,
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a'; 3]);
    let World {
        consumer,
        gone,
        outputs,
        ..
    } = &mut world;
    consumer.handle_pull_request(b"1000", b"r1", moment(0), gone, outputs);
    world.run();
    ack(&mut world, 0);
    ack(&mut world, 2);
    world
}

fn ack(world: &mut World, delivery: usize) {
    let numbers = world.deliveries[delivery];
    let time = moment(world.millis);
    world.consumer.ack(
        &numbers,
        b"",
        b"",
        time,
        &mut world.gone,
        &mut world.outputs,
    );
}

/// Delivers and acks a new message at `second`, and returns the stall at that time.
fn stall_at(world: &mut World, second: u64) -> Option<Stall> {
    world.millis = second * 1000;
    let new = append(&mut world.log, 'a');
    world.consumer.handle_append(new);
    world.run();
    let mut deliveries = world.deliveries.iter();
    let delivery = deliveries.position(|one| one.stream_sequence == new);
    ack(world, delivery.expect("the new message is delivered"));
    world.consumer.stall(moment(world.millis).now)
}

#[test]
fn a_message_stalls_the_floor_from_its_third_delivery_until_its_ack() {
    let mut world = with_one_left(Nanos::from_secs(30));
    assert_eq!(stall_at(&mut world, 1), None);
    assert_eq!(stall_at(&mut world, 31), None);
    assert_eq!(
        stall_at(&mut world, 62),
        Some(Stall::AckFloor { deliveries: 3 })
    );
    assert_eq!(world.consumer.first_pending(), Some(2));
    ack(&mut world, 1);
    assert_eq!(stall_at(&mut world, 63), None);
}

#[test]
fn a_job_may_take_its_whole_ack_wait() {
    let mut world = with_one_left(Nanos::from_secs(3600));
    assert_eq!(stall_at(&mut world, 3599), None);
}

/// One job is delivered, and a second one waits behind `max_ack_pending`.
fn with_a_full_window() -> World {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(600),
        max_ack_pending: 1,
        max_waiting: 10,
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a'; 2]);
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    (world.consumer).handle_pull_request(b"1000", b"r1", moment(0), gone, outputs);
    world.run();
    world
}

fn silent_stall_at(world: &mut World, second: u64) -> Option<Stall> {
    world.millis = second * 1000;
    world.run();
    world.consumer.stall(moment(world.millis).now)
}

#[test]
fn a_full_window_is_a_stall_only_after_the_ack_wait() {
    let mut world = with_a_full_window();
    assert_eq!(silent_stall_at(&mut world, 599), None);
    assert_eq!(silent_stall_at(&mut world, 601), Some(Stall::AckPending));
}

#[test]
fn the_ack_wait_of_a_stall_begins_after_the_delay_of_a_nak() {
    let mut world = with_a_full_window();
    let numbers = world.deliveries[0];
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    (world.consumer).ack(&numbers, b"-NAK 1h", b"", moment(0), gone, outputs);

    assert_eq!(silent_stall_at(&mut world, 3000), None);
    assert_eq!(silent_stall_at(&mut world, 3600), None);
    assert_eq!(silent_stall_at(&mut world, 4199), None);
    assert_eq!(silent_stall_at(&mut world, 4201), Some(Stall::AckPending));
}

#[test]
fn the_long_delay_of_one_message_does_not_hide_a_worker_that_hangs() {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(30),
        max_ack_pending: 2,
        max_waiting: 10,
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a'; 3]);
    (world.consumer).handle_pull_request(
        b"1000",
        b"r1",
        moment(0),
        &mut world.gone,
        &mut world.outputs,
    );
    world.run();
    let numbers = world.deliveries[0];
    (world.consumer).ack(
        &numbers,
        b"-NAK 24h",
        b"",
        moment(0),
        &mut world.gone,
        &mut world.outputs,
    );

    assert_eq!(silent_stall_at(&mut world, 29), None);
    assert_eq!(silent_stall_at(&mut world, 31), Some(Stall::AckPending));
}

#[test]
fn a_client_is_missed_only_after_the_ack_wait() {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(600),
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a']);
    assert_eq!(silent_stall_at(&mut world, 599), None);
    assert_eq!(silent_stall_at(&mut world, 601), Some(Stall::NoClient));
}

#[test]
fn a_batch_worker_that_left_with_nothing_pending_is_missed_after_five_minutes() {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(30),
        max_ack_pending: 100,
        max_waiting: 10,
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a'; 2]);
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    world
        .consumer
        .handle_pull_request(b"1", b"r1", moment(0), gone, outputs);
    world.run();
    ack(&mut world, 0);

    assert_eq!(silent_stall_at(&mut world, 299), None);
    assert_eq!(silent_stall_at(&mut world, 301), Some(Stall::NoClient));
}
