//! Plain subscriptions: where they begin, their window, redeliveries, and their end.

use super::rejected;
use crate::support::Launch;
use crate::support::streaming::*;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

on_both_streaming_servers!(
    each_start_position_has_its_first_message,
    each_start_position_works_on_an_empty_channel,
    a_start_before_the_oldest_message_gets_that_one,
    a_time_delta_skips_older_messages,
    the_answer_comes_before_the_first_delivery,
    each_subscription_gets_each_message,
    the_window_limits_pending_messages,
    a_message_comes_again_although_the_window_is_full,
    only_unacknowledged_messages_come_again,
    close_and_unsubscribe_end_the_deliveries,
    the_inbox_may_name_a_subscription,
    invalid_subscriptions_are_refused_in_order,
    invalid_unsubscribes_are_refused,
);

fn from(start_position: i32, start_sequence: u64) -> SubscriptionRequest {
    SubscriptionRequest {
        start_position,
        start_sequence,
        ..all_of("a")
    }
}

fn since(delta: Duration) -> SubscriptionRequest {
    SubscriptionRequest {
        start_time_delta: i64::try_from(delta.as_nanos()).expect("a short time"),
        ..from(start::TIME_DELTA, 0)
    }
}

/// Subscribes, publishes one more message, and compares the first deliveries.
#[track_caller]
fn assert_starts(client: &mut StanClient, cases: Vec<(SubscriptionRequest, u64)>) {
    let mut started = Vec::new();
    for (request, first) in cases {
        started.push((client.subscribe(request.clone()), request, first));
    }
    client.publish("a", "new");
    for (subscription, request, first) in started {
        assert_eq!(client.take(&subscription, 1), [first], "{request:?}");
    }
}

fn each_start_position_has_its_first_message(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=5);
    let cases = vec![
        (from(start::NEW_ONLY, 2), 6),
        (from(start::LAST_RECEIVED, 2), 5),
        (from(start::FIRST, 2), 1),
        (from(start::SEQUENCE, 0), 1),
        (from(start::SEQUENCE, 3), 3),
        (from(start::SEQUENCE, 5), 5),
        (from(start::SEQUENCE, 6), 6),
        (from(start::SEQUENCE, 100), 6),
        (from(start::SEQUENCE, u64::MAX), 6),
        (since(Duration::from_secs(3600)), 1),
        (since(Duration::from_secs(200 * 365 * 86400)), 1),
        (since(Duration::ZERO), 6),
    ];
    assert_starts(&mut client, cases);
}

fn each_start_position_works_on_an_empty_channel(launch: Launch) {
    let server = StanServer::start(launch, "");
    let cases = (start::NEW_ONLY..=start::FIRST).map(|position| (from(position, 7), 1));
    assert_starts(&mut server.client("me"), cases.collect());
}

fn a_start_before_the_oldest_message_gets_that_one(launch: Launch) {
    let server = StanServer::start(launch, "store_limits { max_msgs: 3 }");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=6);
    let hour = Duration::from_secs(3600);
    for request in [from(start::SEQUENCE, 2), from(start::FIRST, 0), since(hour)] {
        let subscription = client.subscribe(request);
        assert_eq!(client.take(&subscription, 3), [4, 5, 6]);
    }
}

fn a_time_delta_skips_older_messages(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let all = client.subscribe(all_of("a"));
    client.publish("a", "old");
    let old = u64::try_from(client.next(&all).timestamp).expect("after 1970");
    // The start lies just behind the old message, plus the time that the request takes.
    let start = UNIX_EPOCH + Duration::from_nanos(old) + Duration::from_millis(50);
    assert_eq!(client.next_within(&all, Duration::from_secs(3)), None);
    client.publish_numbers("a", 2..=3);
    let delta = SystemTime::now().duration_since(start).expect("it is past");
    let subscription = client.subscribe(since(delta));
    assert_eq!(client.take(&subscription, 2), [2, 3]);
}

fn the_answer_comes_before_the_first_delivery(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("a", "1");
    for (durable, group) in [("", ""), ("d", ""), ("", "g"), ("d", "g")] {
        let request = SubscriptionRequest {
            client_id: "me".into(),
            inbox: client.new_inbox(),
            ..named("a", durable, group)
        };
        let reply = client.begin("_STAN.sub.test-cluster", &request.encode_to_vec());
        let mut next = || client.await_message(PATIENCE, |_| true).expect("a message");
        let answer = next();
        let delivery = next();
        assert_eq!([answer.subject, delivery.subject], [reply, request.inbox]);
        let answer = SubscriptionResponse::decode(&answer.body[..]).expect("protobuf");
        assert!(answer.ack_inbox.starts_with("_INBOX."), "{answer:?}");
    }
}

fn each_subscription_gets_each_message(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut clients = ["one", "two"].map(|id| server.client(id));
    let subscribe = |it: &mut StanClient| [it.subscribe(all_of("a")), it.subscribe(all_of("a"))];
    let subscriptions = clients.each_mut().map(subscribe);
    server.client("publisher").publish_numbers("a", 1..=3);
    for (client, subscriptions) in clients.iter_mut().zip(subscriptions) {
        for subscription in subscriptions {
            assert_eq!(client.work(&subscription, 3), [1, 2, 3]);
        }
    }
}

fn the_window_limits_pending_messages(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=6);
    let subscription = client.subscribe(SubscriptionRequest {
        max_in_flight: 3,
        ..all_of("a")
    });
    assert_eq!(client.take(&subscription, 3), [1, 2, 3]);
    client.assert_quiet(&[&subscription]);
    // An ack is for one message only, and counts once.
    client.ack(&subscription, 2);
    client.ack(&subscription, 2);
    assert_eq!(client.take(&subscription, 1), [4]);
    client.assert_quiet(&[&subscription]);
    client.ack(&subscription, 4);
    client.ack(&subscription, 1);
    assert_eq!(client.take(&subscription, 2), [5, 6]);
}

fn a_message_comes_again_although_the_window_is_full(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    let began = Instant::now();
    let subscription = client.subscribe(SubscriptionRequest {
        max_in_flight: 1,
        ack_wait: 1,
        ..all_of("a")
    });
    let first = client.next(&subscription);
    for redelivery_count in [1, 2] {
        let expected = Delivery {
            is_redelivered: true,
            redelivery_count,
            ..first.clone()
        };
        assert_eq!(client.next(&subscription), expected);
        assert!(began.elapsed() > Duration::from_millis(900) * redelivery_count);
    }
    client.ack(&subscription, 1);
    let mut deliveries = std::iter::repeat_with(|| client.next(&subscription)).take(5);
    let second = deliveries.find(|it| it.sequence == 2).expect("message 2");
    assert_eq!((second.is_redelivered, second.redelivery_count), (false, 0));
}

fn only_unacknowledged_messages_come_again(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=4);
    let subscription = client.subscribe(SubscriptionRequest {
        ack_wait: 2,
        ..all_of("a")
    });
    assert_eq!(client.take(&subscription, 4), [1, 2, 3, 4]);
    client.ack(&subscription, 1);
    client.ack(&subscription, 3);
    assert_eq!(client.take(&subscription, 2), [2, 4]);
}

fn close_and_unsubscribe_end_the_deliveries(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let [closed, removed, staying] = [(); 3].map(|()| client.subscribe(all_of("a")));
    assert_eq!(client.close_subscription(&closed), Ok(()));
    assert_eq!(client.unsubscribe(&removed), Ok(()));
    client.publish("a", "1");
    assert_eq!(client.take(&staying, 1), [1]);
    client.assert_quiet(&[&closed, &removed]);
    let rejection = rejected("stan: invalid subscription");
    assert_eq!(client.unsubscribe(&closed), rejection);
    assert_eq!(client.close_subscription(&removed), rejection);
}

/// A library does this if its subscription request has timed out.
fn the_inbox_may_name_a_subscription(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    for leave in [StanClient::close_subscription, StanClient::unsubscribe] {
        let mut subscription = client.subscribe(named("a", "d", ""));
        subscription.ack_inbox.clone_from(&subscription.inbox);
        assert_eq!(leave(&mut client, &subscription), Ok(()));
    }
}

/// The request begins with all faults, and loses one after the other.
fn invalid_subscriptions_are_refused_in_order(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let mut request = SubscriptionRequest {
        inbox: client.new_inbox(),
        max_in_flight: 0,
        ack_wait: 0,
        start_position: 5,
        ..named("a.*", "d:1", "g")
    };
    type Change = fn(&mut SubscriptionRequest);
    let wait = "invalid ack wait time, should be >= 1s";
    let window = "invalid MaxInflight, should be >= 1";
    let colon = "durable name of a durable queue subscriber can't contain the character ':'";
    let steps: [(&str, Change); 12] = [
        ("clientID missing", |it| it.client_id = "other".into()),
        (wait, |it| it.ack_wait = -1),
        (wait, |it| it.ack_wait = i32::MAX),
        (window, |it| it.max_in_flight = -1),
        (window, |it| it.max_in_flight = i32::MAX),
        ("invalid start position", |it| it.start_position = -1),
        ("invalid start position", |it| it.start_position = 4),
        ("invalid subject", |it| it.channel = "a/b".into()),
        ("invalid subject", |it| it.channel.clear()),
        ("invalid subject", |it| it.channel = "a".into()),
        ("unknown clientID", |it| it.client_id = "me".into()),
        (colon, |it| it.group.clear()),
    ];
    for (text, mend) in steps {
        let answer = client.ask("_STAN.sub.test-cluster", &request.encode_to_vec());
        let answer: SubscriptionResponse = answer.expect("an answer");
        assert_eq!(answer.error, format!("stan: {text}"), "{request:?}");
        mend(&mut request);
    }
    let subscription = client.subscribe(request);
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
}

fn invalid_unsubscribes_are_refused(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish("b", "");
    let subscription = client.subscribe(all_of("a"));
    for leave in [StanClient::close_subscription, StanClient::unsubscribe] {
        let mut wrong = subscription.clone();
        wrong.channel = "none".into();
        assert_eq!(
            leave(&mut client, &wrong),
            rejected("stan: unknown channel")
        );
        let invalid = rejected("stan: invalid subscription");
        wrong.channel = "b".into();
        assert_eq!(leave(&mut client, &wrong), invalid);
        wrong.channel = "a".into();
        wrong.ack_inbox = "_INBOX.none".into();
        assert_eq!(leave(&mut client, &wrong), invalid);
        client.hello.client_id = "other".into();
        let outcome = leave(&mut client, &subscription);
        assert_eq!(outcome, rejected("stan: unknown clientID"));
        client.hello.client_id = "me".into();
    }
    client.publish("a", "1");
    assert_eq!(client.take(&subscription, 1), [1]);
}
