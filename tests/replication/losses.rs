//! A replica that cannot prove that its log is whole, and the list of a stream's losses.

use super::client::{Client, EMPTY, consumer_request, list};
use super::files;
use super::repeats::Repeats;
use super::samples::{pack, sample_of};
use crate::support::cluster::{Cluster, Member, eventually, require};
use crate::support::http;
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

const ONLY_ON_TWO: &str = "the message that two servers have";

fn wal(member: &Member) -> PathBuf {
    member.store().join("jetstream/%wal")
}

fn start(jetstream: &str) -> (Cluster, Client) {
    let mut cluster = Cluster::plan(trunkline(), 3);
    for member in &mut cluster.members {
        member.jetstream = Some(jetstream.to_owned());
    }
    cluster.start_all();
    let mut client = cluster[0].client();
    client.add_stream("S", json!({}));
    cluster.settled("S", 3);
    if cluster.leader("S") != 0 {
        cluster.hand_over("S", 0);
    }
    (cluster, client)
}

fn led(client: &mut Client) -> Value {
    client.until("STREAM.INFO.S", EMPTY, |it| {
        it["cluster"]["leader"].is_string()
    })
}

fn await_log(cluster: &Cluster, text: &str) {
    eventually(text, || {
        let mut running = cluster.running().into_iter();
        require(running.any(|it| cluster[it].log().contains(text)), "")
    });
}

/// The causes in the list of losses, as a server shows them.
fn causes(member: &Member) -> Vec<String> {
    let replica = member.replica("S");
    let losses = list(&replica["losses"]["list"]).iter();
    losses
        .map(|it| it["cause"].as_str().expect("a cause").to_owned())
        .collect()
}

/// The first two servers acknowledge a message. The second one loses it with its last write, and
/// starts with the third one while the first one is paused.
fn leave_a_message_with_a_paused_leader(damage: fn(&mut [u8])) -> (Cluster, u64) {
    let (mut cluster, mut client) = start("");
    client.store("S.a", &[], "the first one");
    cluster[2].await_replica("S", 1);
    cluster[2].stop("KILL");
    let sequence = client.store("S.a", &[], ONLY_ON_TWO);
    cluster[1].stop("KILL");
    cluster[0].signal("STOP");
    assert!(files::damage(&wal(&cluster[1]), ONLY_ON_TWO, damage));
    (1..3).for_each(|place| cluster[place].start());
    await_log(
        &cluster,
        &format!(
            "is waiting for server {:?}, which may have",
            cluster[0].name
        ),
    );
    (cluster, sequence)
}

#[test]
fn damage_to_the_last_write_gives_no_sequence_to_another_message() {
    let _repeats = Repeats::allow();
    let damages: [fn(&mut [u8]); 2] = [|bytes| bytes[0] ^= 1, |bytes| bytes[..64].fill(0)];
    for damage in damages {
        let (mut cluster, sequence) = leave_a_message_with_a_paused_leader(damage);
        cluster[0].signal("CONT");
        cluster.settled("S", 3);
        let mut client = cluster[2].client();
        assert_eq!(client.get("S", json!({"seq": sequence})), ONLY_ON_TWO);
        assert_eq!(client.store("S.a", &[], "the next one"), sequence + 1);
        assert!(led(&mut client)["state"]["lost"].is_null());
    }
}

#[test]
fn expensive_after_a_minute_the_loss_is_listed_and_the_absent_copy_is_set_aside() {
    let _repeats = Repeats::allow();
    let (mut cluster, sequence) = leave_a_message_with_a_paused_leader(|bytes| bytes[0] ^= 1);
    cluster[0].stop("KILL");
    std::thread::sleep(Duration::from_secs(55));
    let mut client = cluster[2].client();
    // The list can begin with the first message, if no survivor has learned of its commit.
    let state = led(&mut client)["state"].take();
    assert!(list(&state["lost"]["msgs"]).contains(&sequence.into()));
    assert_eq!(client.get("S", json!({"seq": 1})), "the first one");
    assert!(client.store("S.a", &[], "the next one") > sequence + 65_536);
    cluster[0].start();
    cluster.settled("S", 3);
    let files = files::files(cluster[0].store()).into_iter();
    let mut aside = files.filter(|it| it.to_string_lossy().contains(".set-aside"));
    assert!(aside.any(|it| files::contains(it.parent().expect("a folder"), ONLY_ON_TWO)));
    let mut causes = causes(&cluster[0]);
    causes.retain(|cause| cause != "uncommitted");
    assert_eq!(causes, ["lost_majority"]);
}

#[test]
fn a_stream_that_is_down_to_one_replica_reports_a_missing_wal_file() {
    let _repeats = Repeats::allow();
    let (mut cluster, mut client) = start("");
    client.update("S", json!({"num_replicas": 1}));
    let [own] = cluster.settled("S", 1)[..] else {
        panic!("it has one replica");
    };
    let last = (0..300)
        .map(|number| client.store("S.a", &[], &format!("<{number}>")))
        .last();
    cluster[own].stop("KILL");
    let has_last = |path: &PathBuf| {
        let bytes = fs::read(path).expect("a file");
        memchr::memmem::find(&bytes, b"<299>").is_some()
    };
    let newest = files::files(&wal(&cluster[own])).into_iter().find(has_last);
    fs::remove_file(newest.expect("the WAL has the message")).expect("it can be removed");
    cluster[own].start();
    let mut client = cluster[own].client();
    let info = client.until("STREAM.INFO.S", EMPTY, |it| !it["state"]["lost"].is_null());
    let kept = info["state"]["messages"].as_u64().expect("a count");
    assert_eq!(info["state"]["lost"]["msgs"][0], kept + 1);
    assert!(Some(client.store("S.a", &[], "later")) > last);

    // The list goes along to new replicas, and outlasts a restart.
    client.update("S", json!({"num_replicas": 3}));
    cluster.settled("S", 3);
    cluster.stop_all("TERM");
    cluster.start_all();
    for member in &cluster.members {
        assert_eq!(causes(member), ["lost_majority"]);
    }
    let metrics = http::get(cluster[0].server().monitor(), "/metrics")
        .expect("a page")
        .text();
    assert!(
        metrics.contains("trunkline_stream_lost_sequences{"),
        "{metrics}"
    );
}

#[test]
fn a_stream_whose_only_replica_is_gone_gives_no_sequence_again() {
    let (mut cluster, mut client) = start("");
    client.add_stream("ONE", json!({"num_replicas": 1}));
    let [own] = cluster.settled("ONE", 1)[..] else {
        panic!("it has one replica");
    };
    let last = client.store("ONE.a", &[], "first");
    cluster[own].stop("TERM");
    fs::remove_dir_all(cluster[own].store().join("jetstream")).expect("it can be removed");
    cluster[own].start();
    let mut client = cluster[own].client();
    client.until("STREAM.INFO.ONE", EMPTY, |it| {
        it["state"]["lost"]["msgs"][0] == last
    });
    assert!(client.store("ONE.a", &[], "later") > last);
}

/// The second and the third server come back empty. The first one lacks their last message.
fn lose_two_stores(jetstream: &str) -> Cluster {
    let (mut cluster, mut client) = start(jetstream);
    client.add_consumer("S", "C", json!({}));
    client.store("S.a", &[], "the first one");
    cluster[0].stop("TERM");
    cluster[1].client().store("S.a", &[], ONLY_ON_TWO);
    for place in 1..3 {
        cluster[place].stop("KILL");
        files::wipe(cluster[place].store());
    }
    cluster.members.iter_mut().for_each(Member::start);
    cluster
}

#[track_caller]
fn assert_goes_on_with_a_loss(cluster: &Cluster) {
    let mut client = cluster[1].client();
    let info = led(&mut client);
    assert_eq!(info["state"]["lost"]["msgs"][0], 2, "{info}");
    assert!(client.store("S.a", &[], "later") > 2);
    cluster.settled("S", 3);
    assert_eq!(client.fetch("S", "C", 2).len(), 2);
    cluster.await_health();
}

#[test]
fn two_empty_servers_go_on_by_the_policy() {
    let _repeats = Repeats::allow();
    assert_goes_on_with_a_loss(&lose_two_stores("on_lost_majority: continue"));
}

#[test]
fn the_uncommitted_messages_of_a_survivor_are_listed_as_doubtful() {
    let _repeats = Repeats::allow();
    let (mut cluster, mut client) = start("on_lost_majority: continue");
    client.store("S.a", &[], "the first one");
    // A leader writes only two uncommitted entries, so it must receive the messages together.
    (0..3).for_each(|place| cluster[place].signal("STOP"));
    for number in 2..=6 {
        client.send("S.a", "unheard", &[], &format!("<uncommitted {number}>"));
    }
    cluster[0].signal("CONT");
    eventually("the leader has written them", || {
        require(files::contains(&wal(&cluster[0]), "<uncommitted 6>"), "")
    });
    cluster[0].stop("KILL");
    for place in 1..3 {
        cluster[place].stop("KILL");
        files::wipe(cluster[place].store());
    }
    cluster.members.iter_mut().for_each(Member::start);

    let state = led(&mut cluster[0].client())["state"].take();
    assert_eq!(state["messages"], 6, "{state}");
    let listed = list(&state["lost"]["msgs"]);
    assert!((2..=7).all(|it| listed.contains(&it.into())), "{state}");
    assert_eq!(causes(&cluster[0]), ["uncommitted", "lost_majority"]);
}

#[test]
fn a_durable_that_only_the_catalog_still_has_is_created_again() {
    let _repeats = Repeats::allow();
    let mut cluster = Cluster::start_with(trunkline(), 5, |index, member| {
        member.jetstream = Some("on_lost_majority: continue".to_owned());
        if index < 3 {
            member.lines = "server_tags: [replica]".to_owned();
        }
    });
    let mut client = cluster[4].client();
    client.add_stream("S", json!({"placement": {"tags": ["replica"]}}));
    client.store("S.a", &[], "the first one");
    cluster[0].await_replica("S", 1);
    cluster[0].stop("TERM");
    cluster.catalog_leader();
    client.insist("CONSUMER.CREATE.S.C", consumer_request("S", "C", json!({})));
    eventually("the catalog has it", || {
        require(files::contains(cluster[4].store(), "durable_name"), "")
    });

    for place in 1..3 {
        cluster[place].stop("KILL");
        files::wipe(cluster[place].store());
    }
    (0..3).for_each(|place| cluster[place].start());
    led(&mut client);
    assert_eq!(client.fetch("S", "C", 1).len(), 1);
}

#[test]
fn two_empty_servers_wait_by_default_and_say_for_what() {
    let _repeats = Repeats::allow();
    let cluster = lose_two_stores("");
    await_log(
        &cluster,
        "A majority of the JetStream servers has lost its data",
    );
    let rescue = r#"{"quorum_needed":3}"#;
    cluster[0]
        .admin()
        .request("$JS.API.META.RESCUE", &[], rescue);
    await_log(
        &cluster,
        "has lost data on a majority of its replicas, and is waiting",
    );
    let monitor = cluster[cluster.catalog_leader()].server().monitor();
    eventually("it is a trouble", || {
        let page = http::get(monitor, "/metrics").expect("a page");
        require(page.text().contains(r#"kind="stream_waits""#), "")
    });
    let peer = json!({"peer": cluster[1].name});
    cluster[0].client().insist("STREAM.PEER.REMOVE.S", peer);
    assert_goes_on_with_a_loss(&cluster);
}

#[test]
fn a_suspect_replica_does_not_wait_for_a_server_that_is_back_empty() {
    let _repeats = Repeats::allow();
    let (mut cluster, mut client) = start("durability: written");
    eventually("all servers write early", || {
        client.store("S.a", &[], "a message");
        require(
            cluster.members.iter().all(super::durability::writes_early),
            "",
        )
    });
    cluster.stop_all("KILL");
    super::durability::lose_page_cache(&cluster[0]);
    files::wipe(cluster[2].store());
    let begun = Instant::now();
    cluster.members.iter_mut().for_each(Member::start);
    led(&mut cluster[1].client());
    assert!(begun.elapsed() < trunkline::consensus::ABSENT_WAIT);
}

#[test]
fn a_mirror_on_a_replaced_machine_copies_its_origin_again() {
    let (mut cluster, mut client) = start("");
    client.store("S.a", &[], "first");
    client.add_stream(
        "M",
        json!({"num_replicas": 1, "subjects": [], "mirror": {"name": "S"}}),
    );
    let has_copy = |info: &Value| info["state"]["messages"] == 1 && info["state"]["last_seq"] == 1;
    client.until("STREAM.INFO.M", EMPTY, has_copy);
    let own = cluster.leader("M");
    cluster[own].stop("TERM");
    files::wipe(cluster[own].store());
    cluster[own].start();
    cluster[own]
        .client()
        .until("STREAM.INFO.M", EMPTY, has_copy);
}

#[test]
fn a_stream_that_is_ahead_of_a_rescued_catalog_keeps_its_configuration() {
    let _repeats = Repeats::allow();
    let (mut cluster, mut client) = start("");
    client.update("S", json!({"max_msgs": 1}));
    cluster[2].stop("TERM");
    client.update("S", json!({"max_msgs": 100}));
    client.store("S.a", &[], "first");
    client.store("S.a", &[], "second");
    cluster[0].stop("TERM");
    cluster[1].stop("TERM");
    files::wipe(cluster[1].store());
    (1..3).for_each(|place| cluster[place].start());
    eventually("the catalog is rescued", || {
        cluster[2]
            .admin()
            .api("META.RESCUE", json!({"quorum_needed": 2}));
        require(cluster[2].log().contains("cluster rescued"), "")
    });
    let metrics = || http::get(cluster[2].server().monitor(), "/metrics").expect("a page");
    eventually("the rescue is a trouble", || {
        require(metrics().text().contains("catalog_rescued"), "")
    });
    cluster[0].start();
    let mut client = cluster[0].client();
    let info = led(&mut client);
    assert_eq!(
        [&info["config"]["max_msgs"], &info["state"]["messages"]],
        [100, 2]
    );
    client.store("S.a", &[], "third");
}

#[test]
fn a_wal_whose_last_writes_are_wiped_is_damaged() {
    let _repeats = Repeats::allow();
    let (mut cluster, mut client) = start("");
    client.store("S.a", &[], "the first one");
    cluster[2].await_replica("S", 1);
    cluster[2].stop("KILL");
    client.store("S.a", &[], ONLY_ON_TWO);
    let last = (0..5)
        .map(|_| client.store("S.a", &[], "a later one"))
        .last();
    (0..2).rev().for_each(|place| cluster[place].stop("KILL"));
    files::wipe(cluster[0].store());
    let find = |bytes: &[u8]| memchr::memmem::find(bytes, ONLY_ON_TWO.as_bytes());
    for file in files::files(&wal(&cluster[1])) {
        let mut bytes = fs::read(&file).expect("a file");
        if let Some(at) = find(&bytes) {
            bytes[at / 4096 * 4096..].fill(0);
            fs::write(&file, bytes).expect("it can be written");
        }
    }
    cluster.members.iter_mut().for_each(Member::start);
    // Only direct writes prove that no kill has cut the last one.
    let kind = rustix::fs::statfs(cluster[1].store())
        .expect("a store")
        .f_type;
    let is_direct = [0xef53, 0x5846_5342].contains(&kind);
    let mut client = cluster[1].client();
    assert_eq!(led(&mut client)["state"]["lost"].is_object(), is_direct);
    assert_eq!(Some(client.store("S.a", &[], "next")) > last, is_direct);
}

/// `tests/store/11-losses.tar.gz` has a list of losses, and WALs with end blocks.
/// `WRITE_STORE=DIR` writes it.
#[test]
fn stores_with_a_list_of_losses_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = lose_two_stores("on_lost_majority: continue");
        assert_goes_on_with_a_loss(&cluster);
        cluster.client().store("S.a", &[], "the last one");
        cluster.stop_all("KILL");
        return pack(&cluster, &Path::new(&folder).join("11-losses.tar.gz"));
    }
    let mut cluster = sample_of("11-losses");
    cluster.start_all();
    let mut client = cluster.client();
    let last = led(&mut client)["state"]["last_seq"]
        .as_u64()
        .expect("a sequence");
    assert_eq!(client.get("S", json!({"seq": last})), "the last one");
    assert_eq!(client.store("S.a", &[], "later"), last + 1);
    cluster.settled("S", 3);
    for member in &cluster.members {
        assert_eq!(causes(member), ["lost_majority"]);
    }
}
