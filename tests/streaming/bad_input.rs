//! Requests that no library sends, and floods.

use super::{QUIET, rejected, trunkline};
use crate::support::Launch;
use crate::support::cluster::{eventually, require};
use crate::support::jetstream::ApiClient;
use crate::support::streaming::*;

on_both_streaming_servers!(
    malformed_requests_get_their_errors,
    forged_acks_acknowledge_nothing,
    the_subject_of_a_publish_names_its_channel_on_trunkline,
);

const SUBSCRIBE: &str = "_STAN.sub.test-cluster";
/// A field that is cut off, a length of 2^63, and an unknown wire type.
const MALFORMED: [&[u8]; 3] = [
    b"\x0a\x05ab",
    b"\x0a\x80\x80\x80\x80\x80\x80\x80\x80\x80\x01",
    b"\x0f\xff\xff",
];

/// Checks that a new client can publish and receive.
#[track_caller]
fn assert_serves(server: &StanServer) {
    let mut client = server.client("bystander");
    let subscription = client.subscribe(all_of("bystander"));
    client.publish("bystander", "1");
    assert_eq!(client.work(&subscription, 1), [1]);
}

fn malformed_requests_get_their_errors(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let subjects = client.subjects.clone();
    for bytes in MALFORMED {
        let answer = client.ask::<ConnectResponse>(DISCOVER, bytes);
        let expected = Ok("stan: invalid connection request".into());
        assert_eq!(answer.map(|it| it.error), expected);
        let answer = client.ask::<PublishAck>("_STAN.pub.test-cluster.a", bytes);
        let expected = Ok("stan: invalid publish request".into());
        assert_eq!(answer.map(|it| it.error), expected);
        let answer = client.ask::<Outcome>(&subjects.close_subject, bytes);
        let expected = Ok("stan: invalid close request".into());
        assert_eq!(answer.map(|it| it.error), expected);
        for (subject, request) in [
            (&subjects.subscribe_subject, "subscription"),
            (&subjects.unsubscribe_subject, "unsubscribe"),
            (&subjects.close_subscription_subject, "unsubscribe"),
        ] {
            let answer = client.ask::<SubscriptionResponse>(subject, bytes);
            let expected = Ok(format!("stan: invalid {request} request"));
            assert_eq!(answer.map(|it| it.error), expected);
        }
        client.begin(&subjects.ping_subject, bytes);
    }
    assert_eq!(client.ping(), Ok(()));
    assert_serves(&server);
}

/// Each request is cut at each byte, and has each byte changed. Some have no reply subject.
#[test]
fn damaged_requests_harm_no_other_client() {
    let server = StanServer::start(trunkline(), "store_limits { max_channels: 0 }");
    let mut client = server.client("me");
    let subscription = client.subscribe(all_of("a"));
    let subjects = client.subjects.clone();
    let subscribe = SubscriptionRequest {
        client_id: "me".into(),
        inbox: "nowhere".into(),
        ..named("a", "d", "g")
    };
    let unsubscribe = UnsubscribeRequest {
        client_id: "me".into(),
        channel: "a".into(),
        inbox: "nowhere".into(),
    };
    let hello = ConnectRequest {
        client_id: "you".into(),
        heartbeat_inbox: "nowhere".into(),
        ..client.hello.clone()
    };
    let publish = client.message("a", "data").encode_to_vec();
    for (subject, request) in [
        ("_STAN.pub.test-cluster.a", publish),
        (SUBSCRIBE, subscribe.encode_to_vec()),
        (&subscription.ack_inbox, Ack { sequence: 1 }.encode_to_vec()),
        (&subjects.unsubscribe_subject, unsubscribe.encode_to_vec()),
        (DISCOVER, hello.encode_to_vec()),
    ] {
        for at in 0..request.len() {
            client.raw.publish(subject, &request[..at]);
            for byte in [0, b' ', b'\n', 0x7f, 0xff] {
                let mut changed = request.clone();
                changed[at] = byte;
                client.begin(subject, &changed);
            }
        }
    }
    assert_ne!(client.close(), rejected("no answer"));
    assert_serves(&server);
}

fn forged_acks_acknowledge_nothing(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    client.publish_numbers("a", 1..=2);
    let request = SubscriptionRequest {
        max_in_flight: 1,
        ..named("a", "d", "")
    };
    let real = client.subscribe(request.clone());
    assert_eq!(client.take(&real, 1), [1]);

    let ended = client.subscribe(all_of("a"));
    assert_eq!(client.unsubscribe(&ended), Ok(()));
    let inbox = &real.ack_inbox;
    let mut inboxes = vec![format!("{inbox}0"), format!("{inbox}.0"), ended.ack_inbox];
    inboxes.extend(["a", "b"].map(|channel| client.subscribe(all_of(channel)).ack_inbox));
    for at in "_INBOX.".len()..inbox.len() {
        let other = if &inbox[at..=at] == "1" { "2" } else { "1" };
        inboxes.push(format!("{}{other}{}", &inbox[..at], &inbox[at + 1..]));
    }
    for ack_inbox in inboxes {
        let mut forged = real.clone();
        forged.ack_inbox = ack_inbox;
        client.ack(&forged, 1);
    }
    for sequence in [0, 2, 3, u64::MAX] {
        client.ack(&real, sequence);
    }
    for bytes in MALFORMED {
        client.raw.publish(&real.ack_inbox, bytes);
    }
    client.assert_quiet(&[&real]);
    assert_eq!(client.close_subscription(&real), Ok(()));
    let resumed = client.subscribe(request);
    assert_eq!(client.work(&resumed, 2), [1, 2]);
}

#[test]
fn a_client_cannot_end_the_subscription_of_another() {
    let server = StanServer::start(trunkline(), "");
    let mut owner = server.client("owner");
    let mut other = server.client("other");
    let subscription = owner.subscribe(named("a", "d", ""));
    let rejection = rejected("stan: invalid subscription");
    assert_eq!(other.unsubscribe(&subscription), rejection);
    assert_eq!(other.close_subscription(&subscription), rejection);
    other.publish("a", "1");
    assert_eq!(owner.take(&subscription, 1), [1]);
}

/// The servers differ by design: there, a permission for one channel opens all.
fn the_subject_of_a_publish_names_its_channel_on_trunkline(launch: Launch) {
    let server = StanServer::start(launch, "");
    let mut client = server.client("me");
    let expected = if server.is_trunkline() {
        rejected("stan: invalid publish request")
    } else {
        Ok(())
    };
    let message = client.message("secret", "");
    for subject in ["open", "open.secret", "secret.open", "nosecret", "SECRET"] {
        assert_eq!(client.publish_on(subject, &message), expected, "{subject}");
    }
}

#[test]
fn a_permission_for_one_channel_opens_no_other() {
    let users = r#"authorization { users: [
        { user: admin, password: p }
        { user: shop, password: p, permissions: {
            publish: ["_STAN.discover.>", "_STAN.close.*", "_STAN.pub.*.orders", "_INBOX.>"]
            subscribe: "_INBOX.>"
        } }
    ] }"#;
    let server = StanServer::start_with(trunkline(), "", users);
    let [mut admin, mut shop] = ["admin", "shop"].map(|user| {
        let login = format!(r#","user":"{user}","pass":"p""#);
        let mut client = StanClient::unregistered(server.address(), user, &login);
        assert_eq!(client.register(), Ok(()));
        client
    });
    let secret = admin.subscribe(all_of("secret"));
    shop.publish("orders", "allowed");
    let message = shop.message("secret", "forged");
    let rejection = rejected("stan: invalid publish request");
    assert_eq!(shop.publish_on("orders", &message), rejection);
    // The ack of this one would be stored in the other channel.
    let allowed = shop.message("orders", "").encode_to_vec();
    let subjects = "_STAN.pub.test-cluster.orders STAN.secret";
    shop.raw.publish(subjects, &allowed);
    let error = r#"-ERR 'Permissions Violation for Publish with Reply of "STAN.secret"'"#;
    shop.raw.expect_line(error);
    shop.publish("orders", "allowed");
    for subject in ["_STAN.pub.test-cluster.secret", "STAN.secret", SUBSCRIBE] {
        shop.begin(subject, &message.encode_to_vec());
        let error = format!("-ERR 'Permissions Violation for Publish to \"{subject}\"'");
        shop.raw.expect_line(&error);
    }
    admin.publish("secret", "first");
    assert_eq!(admin.next(&secret).data, b"first");
}

#[test]
fn a_reply_field_cannot_add_headers() {
    let server = StanServer::start(trunkline(), "");
    let mut client = server.client("me");
    let mut message = client.message("a", "data");
    message.reply = "x\r\nNats-Expected-Stream: other\r\nForged: 1\r\n\r\n".into();
    let rejection = rejected("stan: invalid publish request");
    assert_eq!(client.publish_on("a", &message), rejection);
}

/// The server sends to inboxes and reply subjects without the client's permissions.
#[test]
fn the_server_sends_nothing_to_its_own_subjects() {
    let server = StanServer::start(trunkline(), r#"hb_interval: "20ms", hb_fail_count: 10000"#);
    let mut client = server.client("me");
    client.publish("victim", "1");
    client.publish("a", "1");
    let targets = [
        "$JS.API.STREAM.PURGE.STAN_victim",
        "$JS.API.STREAM.DELETE.STAN_victim",
        "$SYS.REQ.ACCOUNT.PING.CONNZ",
        "$KV.bucket.key",
        "STAN.victim",
        "_STAN.pub.test-cluster.victim",
        "_STAN.discover.other",
    ];
    let mut watcher = ApiClient::join(server.server(), "");
    targets.iter().for_each(|target| watcher.listen(target));
    watcher.must("INFO", "");

    let connection_id = client.hello.connection_id.clone();
    let ping = Ping { connection_id }.encode_to_vec();
    let no_subjects = ["*", "a.>", "a..b", "a b", "a 0\r\n\r\nPING\r\n"];
    for inbox in targets.into_iter().chain(no_subjects) {
        let outcome = client.try_subscribe(SubscriptionRequest {
            inbox: inbox.into(),
            ..all_of("a")
        });
        let rejection = rejected("stan: invalid subscription request");
        assert_eq!(outcome.map(drop), rejection, "{inbox}");
        let mut other = StanClient::unregistered(server.address(), "other", "");
        other.hello.heartbeat_inbox = inbox.into();
        let rejection = rejected("stan: invalid connection request");
        assert_eq!(other.register(), rejection, "{inbox}");
    }
    // No client may use the first three as a reply subject.
    for reply in &targets[3..] {
        let publish = client.message("a", "").encode_to_vec();
        for (subject, request) in [
            ("_STAN.discover.test-cluster.pings", &ping[..]),
            ("_STAN.pub.test-cluster.a", &publish),
            ("_STAN.close.test-cluster", MALFORMED[0]),
            (SUBSCRIBE, MALFORMED[0]),
            (DISCOVER, MALFORMED[0]),
        ] {
            client.raw.publish(&format!("{subject} {reply}"), request);
        }
    }
    client.publish("a", "last");
    assert_eq!(watcher.next_within(QUIET), None);
    let state = watcher.state("STAN_victim");
    assert!(state["messages"] == 1 && state["last_seq"] == 1, "{state}");
}

#[test]
fn huge_names_are_rejected() {
    let server = StanServer::start(trunkline(), "");
    let huge = "x".repeat(500_000);
    let is_rejection = |error: String| error.starts_with("stan: invalid") && error.len() < 200;
    let fields: [fn(&mut ConnectRequest, &str); 3] = [
        |it, text| it.client_id = text.into(),
        |it, text| it.heartbeat_inbox = text.into(),
        |it, text| it.connection_id = text.into(),
    ];
    for (index, set) in fields.iter().enumerate() {
        let mut client = StanClient::unregistered(server.address(), "me", "");
        set(&mut client.hello, &huge);
        assert!(client.register().is_err_and(is_rejection), "field {index}");
    }
    let mut client = server.client("me");
    let mut far = all_of("a");
    far.inbox.clone_from(&huge);
    let requests = [
        all_of(&huge),
        named("a", &huge, ""),
        named("a", "", &huge),
        far,
    ];
    for (index, request) in requests.into_iter().enumerate() {
        let outcome = client.try_subscribe(request);
        assert!(outcome.is_err_and(is_rejection), "request {index}");
    }
    assert_serves(&server);
}

/// A server whose only limit is `max_asset_memory`, and a client that subscribes to `a`.
fn start_small() -> (StanServer, StanClient, Subscription) {
    let limits = "store_limits { max_channels: 0, max_subs: 0 }";
    let block = "jetstream { store_dir: STORE, max_asset_memory: 1MB }";
    let server = StanServer::start_with(trunkline(), limits, block);
    let mut client = server.client("bystander");
    let subscription = client.subscribe(all_of("a"));
    (server, client, subscription)
}

/// Sends numbered requests, 50 at a time, until one is refused. Returns those that were taken.
#[track_caller]
fn flood<T: Protobuf + Default>(
    client: &mut StanClient,
    request: impl Fn(u32) -> (String, Vec<u8>),
    error: impl Fn(T) -> String,
) -> Vec<u32> {
    let mut taken = Vec::new();
    // No asset takes less than 50 bytes.
    for first in (0..20_000).step_by(50) {
        let mut replies = Vec::new();
        for number in first..first + 50 {
            let (subject, body) = request(number);
            replies.push((number, client.begin(&subject, &body)));
        }
        let mut rejection = None;
        for (number, reply) in replies {
            match error(client.answer(&reply).expect("an answer")) {
                text if text.is_empty() => taken.push(number),
                text => rejection = Some(text),
            }
        }
        if let Some(text) = rejection {
            assert!(text.contains("insufficient resources"), "{text}");
            assert!(taken.len() >= 10, "only {} were taken", taken.len());
            return taken;
        }
    }
    panic!("nothing was refused");
}

#[test]
fn a_flood_of_clients_ends_at_max_asset_memory() {
    let (server, mut bystander, subscription) = start_small();
    let mut flooder = server.client("flooder");
    let hello = |number| {
        let hello = ConnectRequest {
            client_id: format!("c{number}"),
            heartbeat_inbox: format!("nowhere.{number}.{}", "x".repeat(200)),
            ..ConnectRequest::default()
        };
        (DISCOVER.to_owned(), hello.encode_to_vec())
    };
    let taken = flood(&mut flooder, hello, |it: ConnectResponse| it.error);
    bystander.publish("a", "1");
    assert_eq!(bystander.work(&subscription, 1), [1]);
    for number in &taken[..10] {
        flooder.hello.client_id = format!("c{number}");
        assert_eq!(flooder.close(), Ok(()));
    }
    let mut late = StanClient::unregistered(server.address(), "late", "");
    eventually("there is room", || late.register());
    assert_eq!(late.ping(), Ok(()));
}

#[test]
fn a_flood_of_channels_ends_at_max_asset_memory() {
    let (server, mut bystander, subscription) = start_small();
    let mut flooder = server.client("flooder");
    let message = flooder.message("", "");
    let publish = |number| {
        let mut message = message.clone();
        message.channel = format!("c{number}");
        let subject = format!("_STAN.pub.test-cluster.c{number}");
        (subject, message.encode_to_vec())
    };
    let taken = flood(&mut flooder, publish, |it: PublishAck| it.error);
    bystander.publish("a", "1");
    assert_eq!(bystander.work(&subscription, 1), [1]);
    let mut api = ApiClient::join(server.server(), "");
    for number in &taken[..10] {
        api.must(&format!("STREAM.DELETE.STAN_c{number}"), "");
    }
    eventually("there is room", || bystander.try_publish("late", ""));
}

#[test]
fn a_flood_of_subscriptions_ends_at_max_asset_memory() {
    for group in ["", "g"] {
        let (server, mut bystander, subscription) = start_small();
        let mut flooder = server.client("flooder");
        flooder.publish("b", "");
        let subscribe = |number| {
            let request = SubscriptionRequest {
                client_id: "flooder".into(),
                inbox: format!("nowhere.{number}.{}", "x".repeat(200)),
                ..named("b", "", group)
            };
            (SUBSCRIBE.to_owned(), request.encode_to_vec())
        };
        flood(&mut flooder, subscribe, |it: SubscriptionResponse| it.error);
        bystander.publish("a", "1");
        assert_eq!(bystander.work(&subscription, 1), [1]);
        assert_eq!(flooder.close(), Ok(()));
        let mut api = ApiClient::join(server.server(), "");
        eventually("its consumers are gone", || {
            let state = api.state("STAN_b");
            require(state["consumer_count"] == 0, state)
        });
        assert_serves(&server);
    }
}
