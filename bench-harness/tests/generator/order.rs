//! The trial of order by key.

use crate::command::{rejection, result};
use bench_harness::record::Trials;

#[test]
fn a_server_without_order_by_key_gets_partitions_and_no_figures_of_the_processor() {
    let (trials, text): (Trials, _) = result(
        "order --against nats-server --pairs 1 --keys 50 --workers 4 --count 3k --rate 400 \
         --duration 2s",
    );
    for (server, has_costs) in [("trunkline", true), ("nats-server", false)] {
        let figures = &trials.rounds[0][server];
        assert_eq!(figures.contains_key("ordered_cpu_ns"), has_costs, "{text}");
        // A handler takes 5 ms, and a key's messages are handled one at a time.
        assert!((0.5..=200.0).contains(&figures["hot_per_s"]), "{text}");
        assert!(figures["others_per_s"] > 0.0 && figures["others_p99_ns"] >= 5e6);
    }
    assert!(text.contains("with order by key"), "{text}");
}

#[test]
fn a_run_without_a_duration_is_rejected() {
    assert!(rejection("order --duration 0s").contains("--duration"));
}
