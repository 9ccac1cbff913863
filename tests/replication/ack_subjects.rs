//! `js_ack_fc_v2`: the subjects of acks and of flow control name the domain and the account.

use super::client::{EMPTY, seconds, sequences};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, PATIENCE};
use serde_json::json;

on_both_brands!(
    a_single_server_writes_the_newer_form,
    the_newer_form_crosses_routes_and_imports,
    a_leader_without_the_flag_takes_the_newer_form,
);

const FLAG: &str = "feature_flags { js_ack_fc_v2: true }";
/// The hash of the account `$G`.
const GLOBAL: &str = "szMpdrwD";

fn a_single_server_writes_the_newer_form(launch: Launch) {
    let mut cluster = Cluster::plan(launch, 1);
    cluster[0].routes.clear();
    cluster[0].lines = FLAG.to_owned();
    cluster[0].jetstream = Some("domain: hub".to_owned());
    cluster[0].start();
    cluster[0].await_health();
    let mut client = cluster.client();
    // The subjects of one stream begin as the older form of the other's does.
    for name in ["hub", "S"] {
        client.add_stream(name, json!({"num_replicas": 1}));
        client.add_consumer(name, "C", json!({}));
        client.store(&format!("{name}.a"), &[], "one");
        client.store(&format!("{name}.a"), &[], "two");
    }
    for name in ["S", "hub"] {
        let got = client.fetch(name, "C", 2);
        let start = format!("$JS.ACK.hub.{GLOBAL}.{name}.C.1.1.1.");
        assert!(got[0].reply.starts_with(&start), "{}", got[0].reply);
        assert_eq!(client.consumer(name, "C")["num_ack_pending"], 2);
        client.ack(&got[..1]);
        let older = got[1].reply.replace(&format!("hub.{GLOBAL}."), "");
        client.request(&older, &[], "+ACK");
        assert_eq!(client.consumer(name, "C")["num_ack_pending"], 0);
    }

    // More than a window of flow control, for a client and for a mirror.
    let large = "x".repeat(500_000);
    for _ in 0..6 {
        client.store("S.a", &[], &large);
    }
    client.listen("pushed");
    let push = json!({
        "deliver_subject": "pushed", "ack_policy": "none", "ack_wait": null,
        "flow_control": true, "idle_heartbeat": seconds(5),
    });
    client.add_consumer("S", "P", push);
    let mut deliveries = 0;
    let mut questions = 0;
    while deliveries < 8 || questions == 0 {
        let message = client.hear(PATIENCE).expect("a delivery");
        if message.status().is_none() {
            deliveries += 1;
        } else {
            let start = format!("$JS.FC.hub.{GLOBAL}.S.P.");
            assert!(message.reply.starts_with(&start), "{}", message.reply);
            client.send(&message.reply, "", &[], "");
            questions += 1;
        }
    }
    let mirror = json!({"num_replicas": 1, "subjects": null, "mirror": {"name": "S"}});
    client.add_stream("M", mirror);
    client.await_messages("M", 8);
}

/// The guest has a stream and a consumer of the same names, which must not get the acks.
fn the_newer_form_crosses_routes_and_imports(launch: Launch) {
    let cluster = Cluster::start_with(launch, 3, |_, member| {
        member.lines = FLAG.to_owned();
        member.accounts = r#"no_auth_user: owner
            accounts {
              OWNER {
                jetstream: enabled, users: [{user: owner, password: p}]
                exports: [{service: '$JS.API.>', response_type: stream}, {service: '$JS.ACK.>'}]
              }
              GUEST {
                jetstream: enabled, users: [{user: guest, password: p}]
                imports: [{service: {account: OWNER, subject: '$JS.API.>'}, to: 'far.API.>'},
                          {service: {account: OWNER, subject: '$JS.ACK.>'}}]
              }
              "$SYS" { users: [{user: sys, password: p}] }
            }"#
        .to_owned();
    });
    let guest = |index: usize| cluster[index].login(json!({"user": "guest", "pass": "p"}));
    let mut clients = [cluster.client(), guest(0)];
    for client in &mut clients {
        client.add_stream("S", json!({}));
        client.add_consumer("S", "C", json!({}));
        for _ in 0..3 {
            client.store("S.a", &[], "job");
        }
    }
    let [mut owner, mut own] = clients;
    own.fetch("S", "C", 3);
    for index in 0..3 {
        let mut client = guest(index);
        client.begin("far.API.CONSUMER.MSG.NEXT.S.C", &[], "1");
        let delivery = client.any_answer(PATIENCE).expect("a delivery");
        assert_eq!(delivery.subject, "S.a");
        assert!(
            delivery.reply.starts_with("$JS.ACK._."),
            "{}",
            delivery.reply
        );
        client.ack(&[delivery]);
    }
    owner.until("CONSUMER.INFO.S.C", EMPTY, |info| {
        info["ack_floor"]["stream_seq"] == 3
    });
    assert_eq!(own.consumer("S", "C")["num_ack_pending"], 3);
}

/// As while the flag is turned on, one server after the other.
fn a_leader_without_the_flag_takes_the_newer_form(launch: Launch) {
    let cluster = Cluster::start(launch, 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "C", json!({}));
    client.store("S.a", &[], "job");
    let got = client.fetch("S", "C", 1);
    assert_eq!(sequences(&got), [1]);
    let newer = got[0]
        .reply
        .replace("$JS.ACK.", &format!("$JS.ACK._.{GLOBAL}."));
    let other = cluster.others(cluster.consumer_leader("S", "C"))[0];
    let _repeats = Repeats::allow();
    cluster[other].client().request(&newer, &[], "+ACK");
    assert_eq!(client.consumer("S", "C")["num_ack_pending"], 0);
}
