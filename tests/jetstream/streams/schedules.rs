//! Which messages end a schedule, and what a restart leaves of it.

use super::{PATIENCE, assert_stored, await_more, count, store_with};
use crate::jetstream::copies::backups::{back_up, restore};
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use std::time::SystemTime;

on_both_servers!(
    a_schedule_may_publish_to_the_subject_of_another_one,
    only_a_plain_message_ends_a_schedule,
    a_first_time_that_passes_during_a_stop_is_made_up_for,
);

fn start(launch: Launch) -> (StoringServer, ApiClient) {
    let server = StoringServer::start(launch);
    let mut client = server.client();
    client.add_stream("F", r#""subjects":["f.*"],"allow_msg_schedules":true"#);
    (server, client)
}

fn schedule(client: &mut ApiClient, subject: &str, pattern: &str, target: &str) {
    let pattern = format!("Nats-Schedule: {pattern}");
    let target = format!("Nats-Schedule-Target: {target}");
    assert_stored(&store_with(client, subject, &[&pattern, &target], b"x"));
}

fn a_schedule_may_publish_to_the_subject_of_another_one(launch: Launch) {
    let (mut server, mut client) = start(launch);
    schedule(&mut client, "f.A", "@every 1s", "f.B");
    schedule(&mut client, "f.B", "@every 1s", "f.C");
    await_more(&mut client, "F", "f.B", 1);
    await_more(&mut client, "F", "f.C", 2);
    server.restart("INT");
    let mut client = server.client();
    await_more(&mut client, "F", "f.B", 1);
    await_more(&mut client, "F", "f.C", 2);
}

fn only_a_plain_message_ends_a_schedule(launch: Launch) {
    let (mut server, mut client) = start(launch);
    // This subject gets a message that ends the schedule of another subject.
    schedule(&mut client, "f.running", "@every 1s", "f.clock");
    schedule(&mut client, "f.other", "@every 1h", "f.never");
    let purge = ["Nats-Scheduler: f.other", "Nats-Schedule-Next: purge"];
    assert_stored(&store_with(&mut client, "f.running", &purge, b""));
    // Here the last message is one of a scheduler, but a plain one is before it.
    schedule(&mut client, "f.ended", "@every 1s", "f.silent");
    assert_stored(&client.store("f.ended", b"plain"));
    schedule(&mut client, "f.feeding", "@every 1s", "f.ended");
    await_more(&mut client, "F", "f.ended", 1);
    let before = count(&mut client, "F", "f.silent");
    server.restart("INT");
    let mut client = server.client();
    // To delete the plain message does not begin the schedule again.
    schedule(&mut client, "f.deleted", "@every 1s", "f.quiet");
    let plain = format!(r#"{{"seq":{}}}"#, client.store("f.deleted", b"")["seq"]);
    client.must("STREAM.MSG.DELETE.F", &plain);
    await_more(&mut client, "F", "f.clock", 1);
    let quiet = count(&mut client, "F", "f.quiet");
    await_more(&mut client, "F", "f.clock", 2);
    assert_eq!(count(&mut client, "F", "f.silent"), before);
    assert_eq!(count(&mut client, "F", "f.quiet"), quiet);
}

fn a_first_time_that_passes_during_a_stop_is_made_up_for(launch: Launch) {
    let (mut server, mut client) = start(launch);
    let now = || SystemTime::UNIX_EPOCH.elapsed().expect("a time").as_secs();
    let due = loop {
        let due = now() + 4;
        let hour = due / 3600 % 24;
        let minute = due / 60 % 60;
        let second = due % 60;
        let daily = format!("{second} {minute} {hour} * * *");
        schedule(&mut client, "f.daily", &daily, "f.report");
        // On a very slow machine, the schedule may be one for tomorrow.
        if now() + 1 < due {
            break due;
        }
        client.must("STREAM.PURGE.F", "");
    };
    server.stop("INT");
    assert!(wait_until(PATIENCE, || now() > due));
    server.start_again();
    let mut client = server.client();
    assert!(wait_until(PATIENCE, || count(&mut client, "F", "f.report") == 1));
    // It is not made up for again, although its message is gone.
    client.must("STREAM.PURGE.F", r#"{"filter":"f.report"}"#);
    server.restart("INT");
    let mut client = server.client();
    schedule(&mut client, "f.tick", "@every 1s", "f.clock");
    await_more(&mut client, "F", "f.clock", 1);
    assert_eq!(count(&mut client, "F", "f.report"), 0);
}

#[test]
fn an_ended_schedule_stays_ended_without_its_plain_message() {
    let (mut server, mut client) = start(Launch::trunkline(2));
    schedule(&mut client, "f.ended", "@every 1s", "f.silent");
    let plain = format!(r#"{{"seq":{}}}"#, client.store("f.ended", b"")["seq"]);
    client.must("STREAM.MSG.DELETE.F", &plain);
    let before = count(&mut client, "F", "f.silent");
    schedule(&mut client, "f.running", "@every 1s", "f.clock");

    for signal in ["KILL", "INT"] {
        server.restart(signal);
        let mut client = server.client();
        await_more(&mut client, "F", "f.clock", 2);
        assert_eq!(count(&mut client, "F", "f.silent"), before);
        assert_eq!(count(&mut client, "F", "f.ended"), 1);
    }
}

#[test]
fn an_ended_schedule_stays_ended_in_a_snapshot() {
    let (_server, mut client) = start(Launch::trunkline(2));
    schedule(&mut client, "f.ended", "@every 1s", "f.silent");
    let plain = format!(r#"{{"seq":{}}}"#, client.store("f.ended", b"")["seq"]);
    client.must("STREAM.MSG.DELETE.F", &plain);
    let before = count(&mut client, "F", "f.silent");
    schedule(&mut client, "f.running", "@every 1s", "f.clock");

    let (description, archive) = back_up(&mut client, "F");
    client.must("STREAM.DELETE.F", "");
    let answer = restore(&mut client, &description, &archive);
    assert!(answer["error"].is_null(), "{answer}");

    await_more(&mut client, "F", "f.clock", 2);
    assert_eq!(count(&mut client, "F", "f.silent"), before);
}

/// nats-server and release 0.7 do not record the end.
#[test]
fn a_schedule_that_nats_server_has_ended_stays_ended() {
    let (_origin, mut client) = start(Launch::nats_server().expect("nats-server is installed"));
    schedule(&mut client, "f.ended", "@every 1s", "f.silent");
    let plain = format!(r#"{{"seq":{}}}"#, client.store("f.ended", b"")["seq"]);
    let (description, archive) = back_up(&mut client, "F");

    let mut server = StoringServer::start(Launch::trunkline(2));
    let mut client = server.client();
    let answer = restore(&mut client, &description, &archive);
    assert!(answer["error"].is_null(), "{answer}");
    let before = count(&mut client, "F", "f.silent");
    client.must("STREAM.MSG.DELETE.F", &plain);
    server.restart("KILL");

    let mut client = server.client();
    schedule(&mut client, "f.running", "@every 1s", "f.clock");
    await_more(&mut client, "F", "f.clock", 2);
    assert_eq!(count(&mut client, "F", "f.silent"), before);
}
