//! Tests of what a shard keeps of closed connections.

use super::{Driven, QUIET};
use crate::session::close::CloseReason;
use crate::session::record::SubscriptionRecord;
use trunkline_base::limits::CLOSED_SUBSCRIPTIONS_BYTES_MAX;
use trunkline_configuration::config::Options;

#[test]
fn subscriptions_of_closed_connections_have_a_memory_limit() {
    let mut driven = Driven::new(&Options {
        monitor_port: Some(0),
        ..Options::default()
    });
    let id = driven.join(QUIET);
    let long = "s".repeat(4_000);
    for number in 100..1_100 {
        driven.say(id, &format!("SUB {long}.{number} {number}\r\n"));
    }
    driven.shard.hang_up(id, CloseReason::ClientClosed);
    let (closed, _) = driven.shard.connections.history.closed.page(0, 2);
    let kept = closed[0].subscriptions.iter();
    let bytes: usize = kept.map(SubscriptionRecord::memory_bytes).sum();
    assert!(bytes <= CLOSED_SUBSCRIPTIONS_BYTES_MAX, "{bytes}");
    assert!(bytes > CLOSED_SUBSCRIPTIONS_BYTES_MAX - 5_000, "{bytes}");
    assert_eq!(closed[0].record.subscriptions, 1_000, "the number is right");
}

/// Closing a connection may resume a paused publisher after the driver has already sent everything.
#[test]
fn the_end_of_a_slow_connection_resumes_its_publisher() {
    let mut driven = Driven::new(&Options::default());
    let [slow, reader, writer] = [(); 3].map(|()| driven.join(QUIET));
    driven.say(slow, "SUB large 1\r\n");
    driven.say(reader, "SUB small 1\r\n");
    let large = "x".repeat(900_000);
    driven.say(writer, &format!("PUB large 900000\r\n{large}\r\n"));
    driven.say(writer, "PUB small 1\r\nx\r\n");
    assert_eq!(driven.heard(reader), "", "its publisher is paused");
    driven.shard.hang_up(slow, CloseReason::WriteError);
    driven.finish_turn();
    while let Some(id) = driven.shard.next_dirty() {
        driven.heard(id);
    }
    assert!(!driven.shard.has_output() && !driven.shard.has_effects());
    driven.shard.release(slow);
    assert!(driven.shard.has_output() && driven.shard.has_effects());
    assert_eq!(driven.heard(reader), "MSG small 1 1\r\nx\r\n");
}
