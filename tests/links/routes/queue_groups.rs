//! A message for a queue group finds a member that takes it, on whichever server that is.

use crate::links::mesh::Kind::{self, NatsServer, Trunkline};
use crate::links::mesh::{Config, Mesh, QUIET, page, poll, received, say, user};
use crate::support::RawClient;
use std::time::Duration;

const USERS: &str = r#"authorization { users: [
    { user: free, password: free }
    { user: denied, password: denied, permissions: { subscribe: { deny: "jobs.secret" } } }
] }"#;

/// Publishes so many numbered messages in one write.
fn publish(client: &mut RawClient, subject: &str, count: usize) {
    let lines = (0..count).map(|number| format!("PUB {subject} 3\r\n{number:03}\r\n"));
    say(client, &lines.collect::<String>());
}

/// Checks that the members together get each of so many messages once.
fn expect_each_once(members: &mut [RawClient], count: usize) {
    let mut bodies = Vec::new();
    poll(|| {
        let messages = members.iter_mut().flat_map(received);
        bodies.extend(messages.map(|message| String::from_utf8(message.body).expect("digits")));
        bodies.len() >= count
    });
    assert_eq!(bodies.len(), count);
    bodies.sort();
    let expected = (0..count).map(|number| format!("{number:03}"));
    assert_eq!(bodies, expected.collect::<Vec<_>>());
}

/// The first server has a lasting member. Each other one has `leaving` that take one message.
fn members_leave_after_one_message(kinds: &[Kind], leaving: usize) {
    let mesh = Mesh::new(kinds, Config::default());
    let mut members = vec![mesh.subscriber(0, QUIET, &["jobs q"])];
    for index in (1..kinds.len()).flat_map(|index| vec![index; leaving]) {
        let mut member = mesh.subscriber(index, QUIET, &["jobs q"]);
        say(&mut member, "UNSUB jobs/q 1\r\n");
        member.sync().expect("the server answers");
        members.push(member);
    }
    mesh.settle(QUIET);
    let mut publisher = mesh.servers[0].join(QUIET);
    publish(&mut publisher, "jobs", 100);
    expect_each_once(&mut members, 100);
}

#[test]
fn a_member_that_has_had_its_last_message_loses_none() {
    members_leave_after_one_message(&[Trunkline(1), Trunkline(1)], 1);
    members_leave_after_one_message(&[Trunkline(2), Trunkline(4)], 1);
    members_leave_after_one_message(&[Trunkline(2), Trunkline(4), Trunkline(3)], 5);
}

#[test]
fn a_member_that_has_had_its_last_message_loses_none_beside_nats_server() {
    members_leave_after_one_message(&[NatsServer, Trunkline(2)], 1);
    members_leave_after_one_message(&[Trunkline(2), NatsServer], 1);
    members_leave_after_one_message(&[NatsServer, NatsServer], 1);
}

#[test]
fn members_that_are_denied_a_subject_leave_it_to_another_server() {
    let mesh = Mesh::new(&[Trunkline(2), Trunkline(3)], Config::more(USERS));
    let free = user("free");
    let denied = user("denied");
    let mut members = vec![mesh.subscriber(0, &free, &["jobs.* q"])];
    members.extend((0..3).map(|_| mesh.subscriber(1, &denied, &["jobs.* q"])));
    let mut observer = [mesh.subscriber(1, &free, &["jobs.*"])];
    mesh.settle(&free);
    let mut publisher = mesh.servers[0].join(&free);
    publish(&mut publisher, "jobs.secret", 100);
    expect_each_once(&mut members, 100);
    expect_each_once(&mut observer, 100);
}

#[test]
fn a_message_that_all_members_are_denied_does_not_circle() {
    for kinds in [[Trunkline(1), Trunkline(2)], [Trunkline(1), NatsServer]] {
        let mesh = Mesh::new(&kinds, Config::more(USERS));
        let _members = [0, 1].map(|index| mesh.subscriber(index, &user("denied"), &["jobs.* q"]));
        mesh.settle(&user("free"));
        let mut publisher = mesh.servers[0].join(&user("free"));
        publish(&mut publisher, "jobs.secret", 3);
        publisher.sync().expect("the server answers");
        let sent = || page(&mesh.servers[0], "/varz")["out_msgs"].as_u64();
        let comes_to_rest = poll(|| {
            let before = sent();
            std::thread::sleep(Duration::from_millis(500));
            sent() == before
        });
        assert!(comes_to_rest, "{kinds:?}");
    }
}
