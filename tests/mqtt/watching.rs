//! Devices on pages, in metrics and in events.

use super::device::{Hello, QOS_1};
use super::{BOTH, server};
use crate::links::nodes::{Port, each, subscribed};
use crate::support::http;

#[test]
fn pages_metrics_and_events_know_a_device() {
    each(&BOTH, |brand| {
        let accounts = "system_account: SYS, no_auth_user: a, accounts {
            SYS { users: [{ user: sys, password: p }] }, A { jetstream: true, users: [{ user: a, password: p }] } }";
        let node = server(brand, "ack_wait: 7s", accounts);
        let mut events = subscribed(
            node.client_of("sys"),
            &["$SYS.ACCOUNT.A.CONNECT", "$SYS.ACCOUNT.A.DISCONNECT"],
        );
        let mut device = Hello::clean("lamp").at(&node);
        device.publish(QOS_1, "a", "12345");
        let list = node.page("/connz?mqtt_client=lamp");
        let entry = &list["connections"][0];
        assert_eq!(
            [&entry["type"], &entry["mqtt_client"], &entry["kind"]],
            ["mqtt", "lamp", "Client"]
        );
        assert_eq!([&list["num_connections"], &entry["in_msgs"]], [1, 1]);
        assert_eq!(node.page("/connz?mqtt_client=other")["num_connections"], 0);
        let block = &node.page("/varz")["mqtt"];
        assert_eq!(
            [&block["port"], &block["ack_wait"]],
            [u64::from(node.address(Port::Mqtt).port()), 7_000_000_000]
        );
        if node.is_trunkline() {
            let metrics = http::get(node.server().monitor(), "/metrics")
                .unwrap()
                .text();
            let counts = metrics
                .lines()
                .filter(|line| line.starts_with("trunkline_shard_mqtt_connections"));
            assert_eq!(counts.filter(|line| line.ends_with(" 1.0")).count(), 1);
        }
        device.leave();
        for _ in ["connect", "disconnect"] {
            let client = events.next().json()["client"].take();
            assert_eq!(
                [&client["client_type"], &client["client_id"]],
                ["mqtt", "lamp"]
            );
        }
    });
}
