//! Without a majority, clients get errors or no responders, and never an acknowledgement.

use super::client::{ATTEMPT, EMPTY, code, payload, sequences, stream_config};
use super::repeats::Repeats;
use crate::support::cluster::{Cluster, eventually, require};
use crate::support::{Launch, http};
use serde_json::json;
use std::time::Duration;

on_both_brands!(no_quorum);

fn no_quorum(launch: Launch) {
    let mut cluster = Cluster::start(launch, 3);
    cluster.client().add_stream("S", json!({}));
    cluster.client().add_consumer("S", "C", json!({}));
    cluster.settled("S", 3);
    let last = cluster.leader("S");
    let mut client = cluster[last].client();
    client.store("S.a", &[], "kept");
    let others = cluster.others(last);
    for index in &others {
        cluster[*index].await_replica("S", 1);
    }
    let _repeats = Repeats::allow();
    for index in &others {
        cluster[*index].stop("KILL");
    }

    eventually("a publish has no responders", || {
        client.begin("S.a", &[], "doubtful");
        let answer = client
            .any_answer(Duration::from_millis(500))
            .ok_or("no answer")?;
        if answer.status().is_none() {
            assert_ne!(code(&answer.json()), 0, "a minority has acknowledged");
        }
        require(answer.status() == Some(503), answer.headers())
    });
    eventually("a pull has no responders", || {
        let reply = client.begin("$JS.API.CONSUMER.MSG.NEXT.S.C", &[], r#"{"no_wait":true}"#);
        let answer = client.any_answer(ATTEMPT).ok_or("no answer")?;
        assert!(answer.status().is_some(), "a minority has delivered");
        require(
            answer.subject == reply && answer.status() == Some(503),
            answer.headers(),
        )
    });
    let direct = |sequence: u64| {
        let body = json!({"seq": sequence}).to_string();
        cluster[last]
            .client()
            .request("$JS.API.DIRECT.GET.S", &[], &body)
    };
    assert_eq!(payload(&direct(1)), "kept");
    assert_eq!(
        direct(2).status(),
        Some(404),
        "an uncommitted message is shown"
    );
    let info = client.info("S");
    assert!(info["cluster"]["leader"].is_null(), "{info}");
    assert_eq!(info["state"]["messages"], 1, "{info}");

    let rejected = [
        ("STREAM.MSG.GET.S", json!({"seq": 1})),
        ("CONSUMER.INFO.S.C", EMPTY),
        ("INFO", EMPTY),
        ("STREAM.NAMES", EMPTY),
        (
            "STREAM.CREATE.T",
            stream_config("T", json!({"num_replicas": 1})),
        ),
    ];
    // Each of these may wait for an election, so they wait together.
    std::thread::scope(|scope| {
        for (request, body) in rejected {
            let mut client = cluster[last].client();
            scope.spawn(move || {
                let answer = client.until(request, body, |answer| code(answer) == 10008);
                let description = "JetStream system temporarily unavailable";
                assert_eq!(answer["error"]["description"], description);
                assert_eq!(answer["error"]["code"], 503);
            });
        }
    });
    let status = |page| {
        let reply = http::get(cluster[last].server().monitor(), page);
        reply.expect("the monitor answers").status
    };
    assert_eq!(status("/healthz"), 503);
    assert_eq!(status("/healthz?js-server-only=true"), 200);
    assert_eq!(status("/healthz?js-enabled-only=true"), 200);

    cluster[others[0]].start();
    cluster.leader("S");
    assert!(client.store("S.a", &[], "again") > 1);
    assert_eq!(sequences(&client.fetch("S", "C", 1)), [1]);
}
