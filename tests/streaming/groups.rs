//! Queue groups, durable or not.

use crate::support::Launch;
use crate::support::streaming::*;

on_both_streaming_servers!(
    members_take_turns,
    the_member_with_the_fewest_pending_messages_is_next,
    each_member_has_its_own_window,
    a_new_member_shares_the_position,
    a_durable_name_makes_another_group,
    the_ack_of_any_member_counts,
    a_group_redelivers_after_the_ack_wait,
    the_ack_wait_of_the_newest_member_holds,
    the_others_get_the_messages_of_a_member_that_leaves,
    a_group_ends_with_its_last_member,
    a_durable_group_outlives_its_members,
    only_the_last_unsubscribe_deletes_a_durable_group,
);

fn member(max_in_flight: i32) -> SubscriptionRequest {
    SubscriptionRequest {
        max_in_flight,
        ..named("a", "", "g")
    }
}

fn durable_member() -> SubscriptionRequest {
    named("a", "d", "g")
}

/// The sequences that each member gets of the next deliveries.
#[track_caller]
fn shares<const N: usize>(
    client: &mut StanClient,
    members: [&Subscription; N],
    count: usize,
) -> [Vec<u64>; N] {
    let mut shares = [const { Vec::new() }; N];
    for _ in 0..count {
        let (index, delivery) = client.next_of_any(&members, PATIENCE).expect("a delivery");
        shares[index].push(delivery.sequence);
    }
    shares
}

fn members_take_turns(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let members = [(); 3].map(|()| client.subscribe(member(100)));
    client.publish_numbers("a", 1..=30);
    let shares = shares(&mut client, members.each_ref(), 30);
    assert!(shares.iter().all(|it| it.len() == 10), "{shares:?}");
    let mut all = shares.concat();
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(1..=30));
    client.assert_quiet(&members.each_ref());
}

fn the_member_with_the_fewest_pending_messages_is_next(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let busy = client.subscribe(member(100));
    client.publish_numbers("a", 1..=3);
    assert_eq!(client.take(&busy, 3), [1, 2, 3]);
    let idle = client.subscribe(member(10));
    client.publish_numbers("a", 4..=6);
    let shares = shares(&mut client, [&busy, &idle], 3);
    assert_eq!(shares, [vec![], vec![4, 5, 6]]);
}

fn each_member_has_its_own_window(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let [small, large] = [1, 3].map(|window| client.subscribe(member(window)));
    client.publish_numbers("a", 1..=10);
    let [of_small, of_large] = shares(&mut client, [&small, &large], 4);
    assert_eq!((of_small.len(), of_large.len()), (1, 3));
    client.assert_quiet(&[&small, &large]);
    client.ack(&small, of_small[0]);
    assert_eq!(client.take(&small, 1), [5]);
    client.ack(&large, of_large[1]);
    assert_eq!(client.take(&large, 1), [6]);
    client.assert_quiet(&[&small, &large]);
}

fn a_new_member_shares_the_position(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=3);
    let first = client.subscribe(member(1));
    assert_eq!(client.take(&first, 1), [1]);
    for (id, start_position, next) in [("two", start::FIRST, 2), ("three", start::NEW_ONLY, 3)] {
        let mut other = server.client(id);
        let subscription = other.subscribe(SubscriptionRequest {
            start_position,
            ..member(1)
        });
        assert_eq!(other.take(&subscription, 1), [next]);
    }
}

fn a_durable_name_makes_another_group(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let names = [("", "g"), ("", "h"), ("d", "g"), ("e", "g"), ("d", "")];
    let all = names.map(|(durable, group)| client.subscribe(named("a", durable, group)));
    client.publish_numbers("a", 1..=2);
    for subscription in all {
        assert_eq!(client.take(&subscription, 2), [1, 2]);
    }
}

fn the_ack_of_any_member_counts(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    let first = client.subscribe(durable_member());
    assert_eq!(client.take(&first, 2), [1, 2]);
    let second = client.subscribe(durable_member());
    client.ack(&second, 1);
    assert_eq!(client.close_subscription(&first), Ok(()));
    assert_eq!(client.take(&second, 1), [2]);
}

fn a_group_redelivers_after_the_ack_wait(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let request = SubscriptionRequest {
        ack_wait: 1,
        ..member(1)
    };
    let members = [(); 2].map(|()| client.subscribe(request.clone()));
    client.publish("a", "1");
    for count in 0..3 {
        let found = client.next_of_any(&members.each_ref(), PATIENCE);
        let (_, delivery) = found.expect("a delivery");
        assert_eq!((delivery.sequence, delivery.redelivery_count), (1, count));
        assert_eq!(delivery.is_redelivered, count > 0);
    }
}

/// By design, Trunkline has one ack wait for a group. The other server has one for each member.
fn the_ack_wait_of_the_newest_member_holds(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let patient = client.subscribe(member(10));
    let hasty = client.subscribe(SubscriptionRequest {
        ack_wait: 1,
        ..member(10)
    });
    client.publish_numbers("a", 1..=2);
    let [of_patient, of_hasty] = shares(&mut client, [&patient, &hasty], 2);
    let mut expected = of_hasty;
    if server.is_trunkline() {
        expected.extend(of_patient);
    }
    let mut again = shares(&mut client, [&patient, &hasty], expected.len()).concat();
    again.sort_unstable();
    expected.sort_unstable();
    assert_eq!(again, expected);
}

fn the_others_get_the_messages_of_a_member_that_leaves(launch: Launch) {
    let server = StanServer::start(launch, "");
    type Leave = fn(&mut StanClient, &Subscription) -> Result<(), String>;
    let ways: [(&str, Leave); 3] = [
        ("close", StanClient::close_subscription),
        ("unsubscribe", StanClient::unsubscribe),
        ("end", |client, _| client.close()),
    ];
    for ((way, leave), durable) in ways.into_iter().flat_map(|it| [(it, ""), (it, "d")]) {
        let name = format!("{way}{durable}");
        let mut leaver = server.client(&name);
        let leaving = leaver.subscribe(named(&name, durable, "g"));
        leaver.publish_numbers(&name, 1..=3);
        assert_eq!(leaver.take(&leaving, 3), [1, 2, 3]);
        let mut heir = server.client(&format!("heir-{name}"));
        let staying = heir.subscribe(named(&name, durable, "g"));
        leaver.ack(&leaving, 2);
        assert_eq!(leave(&mut leaver, &leaving), Ok(()));
        let seen = [(); 2].map(|()| heir.next(&staying));
        let seen = seen.map(|it| (it.sequence, it.is_redelivered));
        assert_eq!(seen, [(1, true), (3, true)], "{name}");
    }
}

fn a_group_ends_with_its_last_member(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("a", "1");
    for _ in 0..3 {
        let subscription = client.subscribe(member(1));
        assert_eq!(client.work(&subscription, 1), [1]);
        assert_eq!(client.close_subscription(&subscription), Ok(()));
    }
}

fn a_durable_group_outlives_its_members(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut first = server.client("first");
    let subscription = first.subscribe(durable_member());
    first.publish_numbers("a", 1..=3);
    assert_eq!(first.take(&subscription, 3), [1, 2, 3]);
    first.ack(&subscription, 2);
    assert_eq!(first.close(), Ok(()));

    let mut second = server.client("second");
    second.publish("a", "4");
    let subscription = second.subscribe(durable_member());
    let seen = [(); 3].map(|()| second.next(&subscription));
    let seen = seen.map(|it| (it.sequence, it.is_redelivered));
    assert_eq!(seen, [(1, true), (3, true), (4, false)]);
}

fn only_the_last_unsubscribe_deletes_a_durable_group(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("a", "1");
    let first = client.subscribe(durable_member());
    assert_eq!(client.work(&first, 1), [1]);
    let second = client.subscribe(durable_member());
    assert_eq!(client.unsubscribe(&first), Ok(()));
    assert_eq!(client.close_subscription(&second), Ok(()));

    client.publish("a", "2");
    let third = client.subscribe(durable_member());
    assert_eq!(client.work(&third, 1), [2]);
    assert_eq!(client.unsubscribe(&third), Ok(()));
    let fourth = client.subscribe(durable_member());
    assert_eq!(client.work(&fourth, 2), [1, 2]);
}
