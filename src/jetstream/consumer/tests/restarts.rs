//! Tests of a consumer's stored progress across a crash.

use super::*;

fn pull(world: &mut World, reply: &[u8]) {
    let time = moment(world.millis);
    let gone = &mut world.gone;
    let outputs = &mut world.outputs;
    world
        .consumer
        .handle_pull_request(b"1", reply, time, gone, outputs);
    world.run();
}

#[test]
fn a_delivery_that_has_reached_no_client_neither_counts_nor_waits_after_a_crash() {
    let config = ConsumerConfig {
        ack_policy: AckPolicy::Explicit,
        ack_wait: Nanos::from_secs(5),
        max_deliver: 1,
        max_ack_pending: 100,
        max_waiting: 10,
        ..ConsumerConfig::default()
    };
    let mut world = World::new(config, &['a']);
    pull(&mut world, b"r1");
    world.note();
    world.consumer.handle_undelivered(b"r1", 1, MonoTime::ZERO);
    world.note();

    world.crash();
    pull(&mut world, b"r2");

    let numbers = world.deliveries.iter().map(|it| it.deliveries);
    assert_eq!(numbers.collect::<Vec<_>>(), [1, 1]);
}
