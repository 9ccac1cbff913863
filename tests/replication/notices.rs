//! A planned restart is one notice, and a silence holds on all servers.

use super::client::{list, text};
use super::repeats::Repeats;
use super::samples::{pack, sample_of};
use crate::support::cluster::{Cluster, eventually, require};
use crate::trunkline;
use serde_json::{Value, json};
use std::fs;
use std::path::Path;

/// Waits until the first screen of a server has one row, with this level and kind.
fn await_only(cluster: &Cluster, server: usize, wanted: [&str; 2]) -> Value {
    eventually("it is the only trouble", || {
        let page = cluster[server].page("/dashboard/list?of=troubles&grouped=1&fresh=1");
        let rows = list(&page["rows"]).iter();
        let shown: Vec<_> = rows
            .map(|row| [text(&row["level"]), text(&row["kind"])])
            .collect();
        require(shown == [wanted], page).map(|page| page["rows"][0].clone())
    })
}

#[test]
fn a_planned_restart_is_one_row_and_a_crash_after_it_is_critical() {
    let _repeats = Repeats::allow();
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    for (stream, replicas) in [("A", 3), ("B", 3), ("ALONE", 1)] {
        client.add_stream(stream, json!({"num_replicas": replicas}));
    }
    let stopped = cluster.leader("ALONE");
    let other = (stopped + 1) % 3;

    cluster[stopped].stop("TERM");
    eventually("the notice counts the stream", || {
        let said = text(&await_only(&cluster, other, ["warning", "restart"])["text"]);
        require(
            said.ends_with("stopped on purpose, with 1 stream offline"),
            said,
        )
    });

    cluster.start_all();
    cluster[stopped].stop("KILL");
    let mut order = await_only(&cluster, other, ["critical", "server_missing"]);

    order["seconds"] = json!(3600);
    cluster
        .admin()
        .request("$TRUNKLINE.SILENCE", &[], &order.to_string());
    eventually("the silence does not cover the offline stream", || {
        let page = cluster[other].page("/dashboard/list?of=troubles&grouped=1&fresh=1");
        require(page["rows"][0]["kind"] == "stream_offline", page)
    });
}

/// The trouble of a paused consumer is silenced while server 2 is down.
fn silence_a_pause() -> Cluster {
    let mut cluster = Cluster::start(trunkline(), 3);
    let mut client = cluster.client();
    client.add_stream("S", json!({}));
    client.add_consumer("S", "c", json!({"pause_until": "2200-01-01T00:00:00Z"}));
    let mut order = await_only(&cluster, 0, ["warning", "paused"]);
    order["seconds"] = json!(3600);

    cluster[2].stop("KILL");
    let answer = cluster
        .client()
        .request("$TRUNKLINE.SILENCE", &[], &order.to_string());
    assert_eq!(answer.json()["error"], Value::Null);
    cluster.start_all();
    cluster
}

#[test]
fn a_silence_holds_on_a_server_that_was_down() {
    let _repeats = Repeats::allow();
    let cluster = silence_a_pause();
    for leader in 0..3 {
        cluster.hand_over("S", leader);
        await_only(&cluster, leader, ["notice", "paused"]);
    }
}

/// In `tests/store/11-silences.tar.gz`, a silence lasts until 2100. In `11-named-silences.tar.gz`
/// it also has its name. `WRITE_STORE=DIR` writes the latter.
#[test]
fn stores_with_silences_are_read() {
    let _repeats = Repeats::allow();
    if let Some(folder) = std::env::var_os("WRITE_STORE") {
        let mut cluster = silence_a_pause();
        let files = [0, 1, 2].map(|server| cluster[server].store().join("jetstream/%silences"));
        eventually("all have stored it", || {
            require(files.iter().all(|it| it.exists()), "")
        });
        cluster.stop_all("TERM");
        for file in files {
            let mut all: Value = serde_json::from_slice(&fs::read(&file).unwrap()).unwrap();
            all[0]["until"] = json!(4_102_444_800_u64);
            all[0]["kept_until"] = all[0]["until"].clone();
            fs::write(file, format!("{all}\n")).unwrap();
        }
        return pack(
            &cluster,
            &Path::new(&folder).join("11-named-silences.tar.gz"),
        );
    }

    for (sample, stream) in [("11-silences", ""), ("11-named-silences", "S")] {
        let mut cluster = sample_of(sample);
        cluster.start_all();
        let alert = await_only(&cluster, 0, ["notice", "paused"]);
        let silence = cluster[0].page("/dashboard/list?of=silences")["rows"][0].take();
        assert_eq!(silence["id"], alert["id"]);
        assert_eq!(silence["stream"], stream);
    }
}
