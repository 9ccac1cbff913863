//! `trunkline-bench shares` with real servers, low rates and short runs.

use crate::command::{ran_line, rejection, result, trunkline};
use bench_harness::record::Shares;

const SHORT: &str = "--rate 5k --warm-up 0 --duration 200ms --tls-clients 50 --pairs 1";

#[test]
fn each_load_has_figures_on_both_brands() {
    let (shares, text): (Shares, _) =
        result(&format!("shares --shards 2 --against nats-server {SHORT}"));
    assert_eq!(shares.cases.len(), 12, "{text}");
    for case in &shares.cases {
        assert!(case.ratios.contains_key("nats-server"), "{text}");
        let threads = &case.rounds[0]["trunkline"].server_cost.threads;
        assert!(
            threads.iter().any(|it| it.name.starts_with("shard-1")),
            "{text}"
        );
    }
}

#[test]
fn two_builds_are_compared_with_each_number_of_shards() {
    let (shares, text): (Shares, _) = result(&format!(
        "shares --loads pairs --shards 1,8 --placement pack --baseline {} --each-thread {SHORT}",
        trunkline()
    ));
    let goals: Vec<_> = shares.cases.iter().map(|case| case.goal).collect();
    assert_eq!(goals, [None, Some(0.16)]);
    assert!(shares.cases[1].ratios.contains_key("baseline"), "{text}");
    assert!(text.contains("pairs, 8 shards, baseline:"), "{text}");
}

#[test]
fn a_server_that_delivers_nothing_has_no_share() {
    let away = r#"server=mappings:{"*.*":"elsewhere"}"#;
    let ran = ran_line(&format!(
        "shares --loads pairs --shards 2 --config {away} {SHORT}"
    ));
    assert_eq!(ran.code, Some(1), "{ran:?}");
    let shares: Shares = serde_json::from_value(ran.json()).unwrap();
    assert!(
        shares.cases[0].failures["trunkline"].contains("lost"),
        "{ran:?}"
    );
    assert!(shares.cases[0].rounds[0].is_empty());
}

#[test]
fn wrong_options_are_rejected() {
    for (line, words) in [
        ("shares --shards 65", "1..=64"),
        ("shares --config old:mqtt=a:1", "not a server of this run"),
        ("shares --baseline nowhere", "there is no baseline at"),
        ("shares --against redis", "no `linked` arguments"),
    ] {
        let text = rejection(line);
        assert!(text.contains(words), "{line}: {text}");
    }
}
