//! An account uses the replicated streams of another one, through any server.

use super::client::{EMPTY, payload, sequences};
use crate::support::Launch;
use crate::support::cluster::Cluster;
use serde_json::json;

on_both_brands!(an_imported_pull_is_served_on_each_server);

const ACCOUNTS: &str = "system_account: SYS, no_auth_user: owner
accounts {
  SYS { users: [{user: sys, password: p}] }
  OWNER {
    jetstream: enabled, users: [{user: owner, password: p}]
    exports: [{service: '$JS.API.>', response_type: stream}, {service: '$JS.ACK.>'}]
  }
  GUEST {
    users: [{user: guest, password: p}]
    imports: [{service: {account: OWNER, subject: '$JS.API.CONSUMER.MSG.NEXT.S.C'}}
              {service: {account: OWNER, subject: '$JS.ACK.>'}}]
  }
}";

fn an_imported_pull_is_served_on_each_server(launch: Launch) {
    let cluster = Cluster::start_with(launch, 3, |_, member| member.accounts = ACCOUNTS.into());
    let mut owner = cluster.client();
    owner.add_stream("S", json!({}));
    owner.add_consumer("S", "C", json!({}));
    for member in &cluster.members {
        let sequence = owner.store("S.a", &[], &member.name);
        let mut guest = member.login(json!({"user": "guest", "pass": "p"}));
        let deliveries = guest.fetch("S", "C", 1);
        assert_eq!(sequences(&deliveries), [sequence]);
        assert_eq!(payload(&deliveries[0]), member.name);
        assert_eq!(deliveries[0].subject, "S.a");
        guest.ack(&deliveries);
    }
    assert_eq!(owner.consumer("S", "C")["ack_floor"]["stream_seq"], 3);
}

#[test]
fn the_pull_of_a_client_that_has_left_takes_no_job() {
    let cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
        member.accounts = ACCOUNTS.into()
    });
    let mut owner = cluster.client();
    owner.add_stream("S", json!({}));
    owner.add_consumer("S", "C", json!({"max_deliver": 1}));
    let guest_of = |index: usize| cluster[index].login(json!({"user": "guest", "pass": "p"}));

    for index in 0..3 {
        let mut leaving = guest_of(index);
        leaving.begin("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], r#"{"batch":10}"#);
        owner.until("CONSUMER.INFO.S.C", EMPTY, |it| it["num_waiting"] == 1);
        drop(leaving);
        owner.until("CONSUMER.INFO.S.C", EMPTY, |it| it["num_waiting"] == 0);

        let sequence = owner.store("S.a", &[], "job");
        assert_eq!(sequences(&guest_of(index).fetch("S", "C", 1)), [sequence]);
    }
}

#[test]
fn a_pull_is_served_or_withdrawn_after_its_client_has_moved() {
    let cluster = Cluster::start_with(Launch::trunkline(2), 3, |_, member| {
        member.accounts = ACCOUNTS.into()
    });
    let mut owner = cluster.client();
    owner.add_stream("S", json!({}));
    owner.add_consumer("S", "C", json!({"max_deliver": 1}));

    for member in &cluster.members {
        let mut guest = member.login(json!({"user": "guest", "pass": "p"}));
        guest.begin("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], r#"{"batch":10}"#);
        owner.until("CONSUMER.INFO.S.C", EMPTY, |it| it["num_waiting"] == 1);

        let page = member.page("/connz?acc=GUEST");
        let server = page["server_id"].as_str().expect("an id");
        let cid = &page["connections"][0]["cid"];
        let mut admin = member.admin();
        let moved = [0, 1].map(|shard| {
            let body = json!({"cid": cid, "shard": shard}).to_string();
            let answer = admin.request(&format!("$SYS.REQ.SERVER.{server}.MOVE"), &[], &body);
            answer.json()["error"].is_null()
        });
        assert!(moved.contains(&true));

        owner.store("S.a", &[], "job");
        let delivery = guest.any_answer(guest.patience()).expect("a delivery");
        assert_eq!(payload(&delivery), "job");
        drop(guest);
        owner.until("CONSUMER.INFO.S.C", EMPTY, |it| it["num_waiting"] == 0);
    }
}
