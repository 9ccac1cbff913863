//! Messages that need no session store, and clean sessions on a leaf node whose hub is away.

use super::OURS;
use super::device::{Device, Hello, PUBACK, QOS_1, QOS_2, RETAIN, dial};
use super::full_store::{WILL_RETAIN, with_will};
use super::narrow_links::{check_suback_holds, hub_and_leaf_of};
use super::servers::join;
use crate::links::nodes::Node;
use crate::support::cluster::{eventually, require};
use crate::support::narrow_link::NarrowLink;
use std::time::Duration;

const PAYLOAD_BYTES: usize = 100_000;

/// Publishes until a message is acknowledged without crossing the link.
fn await_lease(publisher: &mut Device, link: &NarrowLink) {
    eventually("the leaf node acknowledges a message itself", || {
        let before = link.bytes();
        publisher.publish(QOS_1, "unwanted", &"x".repeat(PAYLOAD_BYTES));
        let crossed = link.bytes() - before;
        require(crossed < PAYLOAD_BYTES / 10, crossed)
    });
}

fn cut(leaf: &Node, link: &NarrowLink) {
    link.cut();
    leaf.await_log("is serving clean sessions on its own");
}

#[test]
fn only_a_message_that_a_queue_wants_goes_to_the_session_store() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 60s");
    let hello = Hello::persistent("s");
    join(&hello, &hub).subscribed("wanted", 1).leave();
    let mut publisher = join(&Hello::clean("p"), &leaf);
    await_lease(&mut publisher, &link);
    // The second one waits for the acknowledgement of the first.
    link.set_delay(Duration::from_millis(20));
    publisher.offer(QOS_1, 1, "wanted", &[], "kept");
    publisher.offer(QOS_1, 2, "unwanted", &[], "");
    for id in [1, 2] {
        assert_eq!(publisher.expect(PUBACK), [0, id]);
    }
    assert_eq!(hello.at(&hub).take().payload, "kept");
}

#[test]
fn suback_waits_until_a_leaf_node_with_a_lease_knows_the_filter() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 60s");
    let mut publisher = join(&Hello::clean("p"), &leaf);
    await_lease(&mut publisher, &link);
    link.set_delay(Duration::from_millis(20));
    check_suback_holds(join(&Hello::persistent("s"), &hub), &mut publisher);
}

#[test]
fn suback_comes_when_the_lease_of_a_silent_leaf_node_is_over() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 60s");
    let mut publisher = join(&Hello::clean("p"), &leaf);
    await_lease(&mut publisher, &link);
    link.hold();
    let mut subscriber = join(&Hello::persistent("s"), &hub).subscribed("t", 1);
    publisher.offer(QOS_1, 1, "t", &[], "late");
    publisher.ping();
    link.release();
    assert_eq!(subscriber.take().payload, "late");
}

#[test]
fn a_leaf_node_serves_clean_sessions_while_its_hub_is_away() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[1], "js_api_timeout: 2s");
    let kept = Hello::persistent("kept");
    join(&kept, &hub).subscribed("stored", 1).leave();
    let mut earlier = join(&Hello::clean("earlier"), &leaf).subscribed("t", 1);
    await_lease(&mut earlier, &link);
    cut(&leaf, &link);
    let mut later = Hello::clean("later").at(&leaf).subscribed("t", 1);
    // Some are on a shard that has had no device before.
    for (id, flags) in [("a", QOS_1), ("b", QOS_2), ("c", QOS_1), ("d", 0)] {
        Hello::clean(id).at(&leaf).publish(flags, "t", id);
        assert_eq!([earlier.take().payload, later.take().payload], [id; 2]);
    }
    earlier.unsubscribe("t");
    let mut rejected = Hello::clean("refused").at(&leaf);
    rejected.offer(QOS_1, 1, "stored", &[], "not acknowledged");
    assert_eq!(rejected.await_end(), None);
    assert_eq!(kept.try_at(&leaf).err(), Some(3));
}

#[test]
fn a_client_id_has_one_connection_and_a_will_comes_once_while_the_hub_is_away() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[1], "js_api_timeout: 2s");
    let mut far = join(&Hello::persistent("far"), &hub).subscribed("+", 1);
    let mut near = join(&Hello::clean("near"), &leaf).subscribed("+", 1);
    let mut old = join(&Hello::clean("d").will("will", &[]), &leaf);
    cut(&leaf, &link);
    let mut new = Hello::clean("d").at(&leaf);
    assert_eq!((old.await_end(), &*near.take().topic), (None, "will"));

    let both = [(); 2].map(|()| Hello::clean("twin").say(dial(&leaf)));
    let mut twins = Vec::from_iter(both.into_iter().filter_map(|it| it.admitted().ok()));
    eventually("one of two is left", || {
        twins.retain_mut(|it| it.raw.send(&[0xc0, 0]).is_ok() && it.read().is_ok());
        require(twins.len() == 1, twins.len())
    });

    link.heal();
    assert_eq!(far.take().topic, "will");
    join(&Hello::persistent("p"), &leaf).publish(QOS_1, "last", "");
    assert!(far.until_last().is_empty() && near.until_last().is_empty());
    new.ping();
    twins[0].ping();
}

#[test]
fn the_session_store_catches_up_with_a_leaf_node_that_was_cut_off() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 2s");
    for id in ["stays", "gone"] {
        join(&Hello::persistent(id), &hub).leave();
    }
    let mut first = join(&Hello::clean("first"), &leaf);
    first.publish(QOS_1 | RETAIN, "setting", "on");
    cut(&leaf, &link);
    Hello::clean("gone").at(&leaf).leave();
    let mut stays = Hello::clean("stays").at(&leaf).subscribed("setting", 1);
    let mut stale = Hello::clean("roams").at(&leaf);
    let mut roamed = Hello::clean("roams").at(&hub);
    link.heal();
    let retained = stays.take();
    assert_eq!((retained.flags, &*retained.payload), (QOS_1 | RETAIN, "on"));
    assert_eq!(stale.await_end(), None);
    roamed.ping();
    for id in ["stays", "gone"] {
        assert!(!Hello::persistent(id).at(&hub).has_session, "{id}");
    }
    assert_eq!(stays.await_end(), None);
}

#[test]
fn an_older_connection_ends_no_newer_session_after_a_restart_of_the_hub() {
    let (mut hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 2s");
    let _first = join(&Hello::clean("first"), &leaf);
    cut(&leaf, &link);
    Hello::clean("roams").at(&leaf).leave();
    let hello = Hello::persistent("roams");
    hello.at(&hub).leave();
    hub.kill();
    hub.run_again();
    link.heal();
    // Its claim is behind that of the visit.
    join(&Hello::persistent("later"), &leaf);
    assert!(hello.at(&hub).has_session);
}

/// Retains a message of QoS 0, and waits until the server has taken it.
fn retain(device: &mut Device, topic: &str, payload: &str) {
    device.offer(RETAIN, 0, topic, &[], payload);
    device.ping();
}

/// Waits until the hub has all that these devices have published. Returns its retained messages.
fn retained_after(devices: &mut [Device], hub: &Node) -> Vec<String> {
    for (number, device) in devices.iter_mut().enumerate() {
        retain(device, &format!("done/{number}"), "x");
        eventually("the hub has stored it", || {
            let body = format!(r#"{{"last_by_subj":"$MQTT.rmsgs.done.{number}"}}"#);
            let mut client = hub.client();
            let names = client.api("STREAM.NAMES", "")["streams"].take();
            let mut stores = names
                .as_array()
                .into_iter()
                .flatten()
                .flat_map(|it| it.as_str());
            let has_it = |store: &str| {
                client.api(&format!("STREAM.MSG.GET.{store}"), &body)["message"].is_object()
            };
            require(stores.any(has_it), names.to_string())
        });
    }
    let mut reader = Hello::clean("").at(hub).subscribed("+", 0);
    // Several session stores send in no order among each other, so no message can mark the end.
    let all = std::iter::from_fn(|| reader.take_within(Duration::from_secs(2)));
    let mut all = Vec::from_iter(all.map(|it| format!("{}={}", it.topic, it.payload)));
    all.sort();
    all
}

#[test]
fn the_last_retained_message_of_an_outage_wins_on_whichever_shard_it_has_waited() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[1], "js_api_timeout: 2s");
    let _first = join(&Hello::clean("first"), &leaf);
    cut(&leaf, &link);
    let mut devices = ["a", "b", "c", "d"].map(|id| Hello::clean(id).at(&leaf));
    for last in 0..devices.len() {
        for (topic, payload) in [(format!("set{last}"), "new"), (format!("gone{last}"), "")] {
            (devices.iter_mut()).for_each(|device| retain(device, &topic, "old"));
            retain(&mut devices[last], &topic, payload);
        }
    }
    link.heal();
    assert_eq!(
        retained_after(&mut devices, &hub),
        ["set0=new", "set1=new", "set2=new", "set3=new"]
    );
}

#[test]
fn a_retained_message_that_has_waited_replaces_only_older_ones() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 2s");
    let _first = join(&Hello::clean("first"), &leaf);
    let mut near = join(&Hello::clean("near"), &hub);
    near.publish(QOS_1 | RETAIN, "older", "hub");
    cut(&leaf, &link);
    let mut far = Hello::clean("far").at(&leaf);
    for topic in ["older", "newer", "deleted"] {
        retain(&mut far, topic, "leaf");
    }
    near.publish(QOS_1 | RETAIN, "newer", "hub");
    near.publish(QOS_1 | RETAIN, "deleted", "");
    link.heal();
    assert_eq!(
        retained_after(&mut [far], &hub),
        ["newer=hub", "older=leaf"]
    );
}

#[test]
fn expensive_a_device_that_goes_on_during_a_long_outage_replaces_its_retained_will() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 2s");
    let mut watcher = join(&Hello::clean("watcher"), &hub).subscribed("state", 1);
    let _first = join(&Hello::clean("first"), &leaf);
    let _old = with_will(&leaf, "state", "gone", WILL_RETAIN);
    // The hub has the will once it has answered a later request.
    join(&Hello::persistent("later"), &leaf);
    cut(&leaf, &link);
    let mut device = Hello::clean("state").at(&leaf);
    retain(&mut device, "state", "online");
    let will = watcher.take_within(Duration::from_secs(70));
    assert_eq!(will.expect("the hub gives the device up").payload, "gone");
    link.heal();
    assert_eq!(retained_after(&mut [device], &hub), ["state=online"]);
}

#[test]
fn expensive_a_persistent_device_that_outlives_its_will_must_connect_again() {
    let (hub, leaf, link) = hub_and_leaf_of(OURS[0], "js_api_timeout: 2s");
    let mut watcher = join(&Hello::clean("watcher"), &hub).subscribed("will", 1);
    let mut device = join(&Hello::persistent("d").will("will", &[]), &leaf);
    let mut without_will = join(&Hello::persistent("other"), &leaf);
    cut(&leaf, &link);
    let will = watcher.take_within(Duration::from_secs(70));
    assert!(will.is_some(), "the hub gives the device up");

    link.heal();
    without_will.publish(QOS_1, "t", "it goes on");
    device.await_end();
    assert!(join(&Hello::persistent("d"), &leaf).has_session);
    let second = watcher.take_within(Duration::from_secs(1));
    assert!(second.is_none(), "a connection has one will");
}
