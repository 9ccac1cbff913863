//! Replicated streams on three nats-servers, with small sizes.
//!
//! An election takes nats-server up to 9 s, so the cases with kills run only with `--ignored`.

use crate::command::{Ran, ran};
use bench_harness::Comparison;
use bench_harness::record::Trials;

fn passed(line: &str) -> Ran {
    let ran = ran(&line.split_whitespace().collect::<Vec<_>>());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    ran
}

#[test]
fn each_replica_gets_a_server() {
    let ran = passed(
        "compare --first nats-server --against nats-server-always --replicas 3 --pairs 1 \
         --scenarios stream-publish-64 --at saturation --duration 100ms --warm-up 0 --json -",
    );
    assert!(ran.err.contains("stream-publish-64, 3 replicas"), "{ran:?}");
    let comparison: Comparison = serde_json::from_value(ran.json()).unwrap();
    let case = &comparison.cases[0];
    assert!(
        case.ratios["nats-server-always"]
            .server_ns_per_message
            .is_some()
    );
    for record in &case.rounds[0].records {
        assert_eq!(record.scenario.replicas(), 3);
        assert_eq!(record.server.others.len(), 2);
        assert!(record.delivered.messages > 0, "{ran:?}");
    }
}

#[test]
fn idle_streams_have_their_cost() {
    let ran = passed(
        "idle --first nats-server --idle-streams 10 --consumers 2 --warm-up 0 --duration 200ms \
         --pairs 1 --json -",
    );
    let about = "10 idle streams, each with 3 replicas and 2 consumers";
    assert!(ran.err.contains(about), "{ran:?}");
    let trials: Trials = serde_json::from_value(ran.json()).unwrap();
    let figures = &trials.rounds[0]["nats-server"];
    let keys: Vec<&String> = figures.keys().collect();
    assert_eq!(
        keys,
        ["cpu_ns", "created_ns", "empty_bytes", "memory_bytes"]
    );
    assert!(figures["memory_bytes"] > 0.0, "{ran:?}");
}

#[test]
fn a_stream_goes_on_without_its_leader() {
    // Trunkline answers the publishes to its paused leader late, while the long stream is verified.
    for (server, missed) in [("nats-server", "1k"), ("trunkline", "200k")] {
        let options = format!("--first {server} --replicas 3 --missed {missed} --pairs 1");
        let ran = passed(&format!("failover {options} --json -"));
        let trials: Trials = serde_json::from_value(ran.json()).unwrap();
        for key in ["killed_ns", "paused_ns", "caught_up_ns"] {
            assert!(trials.rounds[0][server][key] > 0.0, "{ran:?}");
        }
    }
}

#[test]
fn kills_hit_the_leader_a_follower_and_all() {
    let ran = passed("crash --server nats-server-always --replicas 3 --kills 3");
    let expected = "1 of the leader, 1 of a follower, 1 of all 3 servers";
    assert!(ran.out.contains(expected), "{ran:?}");
}
