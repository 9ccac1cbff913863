//! The limits of accounts count the replicas on all servers, also in operator mode.

use super::client::{Client, EMPTY, code, stream_config};
use super::repeats::Repeats;
use crate::support::Launch;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::tokens::{free, token, unlimited};
use nkeys::KeyPair;
use serde_json::{Value, json};

on_both_brands!(
    an_account_limit_counts_each_replica,
    a_tier_counts_a_stream_once,
    a_server_has_a_limit_of_replicated_streams,
);

/// Stores messages of 10,000 bytes until one is refused. Each waits until the account's `usage`
/// has grown by `copies` of it. Returns how many were stored.
fn fill(client: &mut Client, usage: &str, copies: u64) -> u64 {
    let body = "x".repeat(10_000);
    for stored in 0..10 {
        client.until("INFO", EMPTY, |info| {
            let bytes = info.pointer(usage).and_then(Value::as_u64);
            bytes.is_some_and(|bytes| bytes / 10_000 == stored * copies)
        });
        let ack = client.publish("S.a", &[], &body);
        if code(&ack) != 0 {
            assert_eq!(code(&ack), 10002, "{ack}");
            return stored;
        }
    }
    panic!("no message was refused");
}

fn an_account_limit_counts_each_replica(launch: Launch) {
    let cluster = Cluster::start_with(launch, 3, |_, member| {
        member.accounts = r#"no_auth_user: a
            accounts { A {
              jetstream { max_file: 70000, max_streams: 2, max_consumers: 1 }
              users: [ { user: a, password: p } ]
            } }"#
            .to_owned();
    });
    let mut client = cluster.client();
    let reserving = |bytes: u64| stream_config("T", json!({"max_bytes": bytes}));
    client.rejected("STREAM.CREATE.T", reserving(30_000), 10047);
    client.must("STREAM.CREATE.T", reserving(20_000));
    client.until("INFO", EMPTY, |info| info["reserved_storage"] == 20_000);
    client.must("STREAM.DELETE.T", EMPTY);

    cluster[1].client().add_stream("S", json!({}));
    cluster[2]
        .client()
        .add_stream("T", json!({"num_replicas": 1}));
    client.rejected("STREAM.CREATE.U", stream_config("U", json!({})), 10027);
    client.add_consumer("S", "C", json!({}));
    let second = super::client::consumer_request("S", "D", json!({}));
    cluster[1]
        .client()
        .rejected("CONSUMER.CREATE.S.D", second, 10026);
    assert_eq!(fill(&mut client, "/storage", 3), 2);
    client.must("STREAM.PURGE.S", EMPTY);
    eventually("there is room again", || {
        let ack = client.publish("S.a", &[], &"x".repeat(10_000));
        require(code(&ack) == 0, ack)
    });
}

/// In operator mode, across a failover. The other servers load the account without a client.
/// A cluster whose account has these tiers, and the login of a user.
fn with_tiers(launch: Launch, tiers: serde_json::Value) -> (Cluster, serde_json::Value) {
    let operator = KeyPair::new_operator();
    let keys = [operator, KeyPair::new_account(), KeyPair::new_account()];
    let (config, login) = tiered_accounts(&keys, tiers);
    let cluster = Cluster::start_with(launch, 3, |_, member| member.accounts.clone_from(&config));
    (cluster, login)
}

/// The configuration of an operator, its system account and an account with these tiers, and the
/// login of a user.
fn tiered_accounts(keys: &[KeyPair; 3], tiers: serde_json::Value) -> (String, serde_json::Value) {
    let [operator, system, account] = keys;
    let mut limits = unlimited();
    let of_system = token(
        operator,
        system,
        "account",
        json!({"limits": limits}),
        json!({}),
    );
    limits["tiered_limits"] = tiers;
    let of_account = token(
        operator,
        account,
        "account",
        json!({"limits": limits}),
        json!({}),
    );
    let root = token(operator, operator, "operator", json!({}), json!({}));
    let system_key = system.public_key();
    let account_key = account.public_key();
    let config = format!(
        "operator: {root}\nsystem_account: {system_key}\nresolver: MEMORY\n\
         resolver_preload {{\n{system_key}: {of_system}\n{account_key}: {of_account}\n}}"
    );
    let mut claims = free();
    claims["bearer_token"] = json!(true);
    let login = json!({"jwt": token(account, &KeyPair::new_user(), "user", claims, json!({}))});
    (config, login)
}

#[test]
fn a_stream_or_consumer_needs_space_in_the_tier_of_its_own_replicas() {
    let tiers = json!({
        "R1": {"disk_storage": 100_000, "mem_storage": 100_000, "streams": -1, "consumer": 5},
        "R3": {"disk_storage": 0, "mem_storage": 100_000, "streams": -1, "consumer": 1},
    });
    let (cluster, login) = with_tiers(crate::trunkline(), tiers);
    let mut client = cluster[0].login(login);
    client.add_stream("S", json!({"storage": "memory"}));
    for (name, replicas) in [("a", 1), ("b", 1), ("c", 3)] {
        client.add_consumer("S", name, json!({"num_replicas": replicas}));
    }
    let tiers = client.must("INFO", EMPTY)["tiers"].take();
    assert_eq!(
        [&tiers["R1"]["consumers"], &tiers["R3"]["consumers"]],
        [2, 1]
    );
    let request = super::client::consumer_request("S", "d", json!({}));
    client.rejected("CONSUMER.CREATE.S.d", request, 10026);
    client.add_stream("T", json!({"num_replicas": 1}));
    client.rejected("STREAM.UPDATE.T", stream_config("T", json!({})), 10047);
}

#[test]
fn a_consumer_without_a_tier_of_its_own_counts_in_that_of_its_stream() {
    let tier = json!({"disk_storage": 100_000, "streams": -1, "consumer": 2});
    let (cluster, login) = with_tiers(crate::trunkline(), json!({"R3": tier}));
    let mut client = cluster[0].login(login);
    client.add_stream("S", json!({}));
    client.add_consumer("S", "a", json!({"num_replicas": 1}));
    client.add_consumer("S", "b", json!({}));
    let request = super::client::consumer_request("S", "c", json!({}));
    client.rejected("CONSUMER.CREATE.S.c", request, 10026);
    assert_eq!(client.must("INFO", EMPTY)["tiers"]["R3"]["consumers"], 2);
    let page = cluster[0].page("/jsz?accounts=1");
    assert_eq!(page["account_details"][0]["reserved_storage"], 0, "{page}");
}

#[test]
fn account_info_shows_a_used_tier_that_the_jwt_has_dropped() {
    let operator = KeyPair::new_operator();
    let keys = [operator, KeyPair::new_account(), KeyPair::new_account()];
    let tier = json!({"disk_storage": 100_000, "streams": -1, "consumer": -1});
    let (config, login) = tiered_accounts(&keys, json!({"R1": tier, "R3": tier}));
    let mut cluster = Cluster::start_with(crate::trunkline(), 3, |_, member| {
        member.accounts.clone_from(&config);
    });
    let mut client = cluster[0].login(login.clone());
    client.add_stream("S", json!({}));
    client.store("S.a", &[], "kept");

    let _repeats = Repeats::allow();
    cluster.stop_all("INT");
    for member in &mut cluster.members {
        member.accounts = tiered_accounts(&keys, json!({"R1": tier})).0;
    }
    cluster.start_all();
    let info = cluster[0].login(login).until("INFO", EMPTY, |it| {
        it["tiers"]["R3"]["storage"].as_u64() > Some(0)
    });
    assert_eq!(info["tiers"]["R3"]["streams"], 1);
    assert_eq!(info["tiers"]["R3"]["limits"]["max_storage"], 0);
}

fn a_tier_counts_a_stream_once(launch: Launch) {
    let tier = |bytes: u64| json!({"disk_storage": bytes, "streams": 1, "consumer": -1});
    let (mut cluster, login) = with_tiers(launch, json!({"R1": tier(100_000), "R3": tier(25_000)}));
    let mut client = cluster[0].login(login.clone());

    client.add_stream("S", json!({}));
    client.rejected("STREAM.CREATE.T", stream_config("T", json!({})), 10027);
    client.rejected(
        "STREAM.CREATE.T",
        stream_config("T", json!({"num_replicas": 2})),
        10120,
    );
    client.add_stream("T", json!({"num_replicas": 1}));
    assert_eq!(fill(&mut client, "/tiers/R3/storage", 3), 2);
    let tiers = client.must("INFO", EMPTY)["tiers"].take();
    assert_eq!(tiers["R3"]["limits"]["max_storage"], 25_000, "{tiers}");
    assert_eq!(
        (&tiers["R1"]["streams"], &tiers["R1"]["storage"]),
        (&json!(1), &json!(0))
    );

    let leader = cluster
        .named(&client.info("S")["cluster"]["leader"])
        .expect("a leader");
    let _repeats = Repeats::allow();
    cluster[leader].stop("KILL");
    let mut client = cluster[cluster.running()[0]].login(login);
    assert_eq!(client.get("S", json!({"seq": 2})).len(), 10_000);
    client.store("S.a", &[], "small");
    cluster.start_all();
    cluster[leader].await_replica("S", 3);
}

#[test]
fn a_new_leader_counts_its_stream_once() {
    let cluster = Cluster::start_with(Launch::trunkline(1), 3, |_, member| {
        member.accounts = "no_auth_user: a
            accounts { A { jetstream { max_file: 75000 }, users: [ { user: a, password: p } ] } }"
            .to_owned();
    });
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    assert_eq!(fill(&mut client, "/storage", 3), 2);
    let _repeats = Repeats::allow();
    for sequence in 3..13 {
        let old = cluster.leader("S");
        client.insist("STREAM.LEADER.STEPDOWN.S", EMPTY);
        eventually("another leads", || require(cluster.leader("S") != old, old));
        assert_eq!(client.get("S", json!({"seq": 2})).len(), 10_000);
        assert_eq!(client.store("S.a", &[], "small"), sequence);
    }
}

fn a_server_has_a_limit_of_replicated_streams(launch: Launch) {
    let cluster = Cluster::start_with(launch, 3, |_, member| {
        member.jetstream = Some("limits { max_ha_assets: 2 }".to_owned());
    });
    let mut client = cluster.client();
    let rejected = (0..5).find(|number| {
        let name = format!("S{number}");
        let answer = client.api(
            &format!("STREAM.CREATE.{name}"),
            stream_config(&name, json!({})),
        );
        assert!(matches!(code(&answer), 0 | 10005 | 10023), "{answer}");
        code(&answer) != 0
    });
    assert_eq!(rejected, Some(2));
    client.add_stream("ONE", json!({"num_replicas": 1}));
}
