//! `trunkline-bench compare` with real servers and short runs.

use crate::command::{SHORT, bench, ran, trunkline};
use bench_harness::Comparison;
use bench_harness::load::spare_cores;
use bench_harness::scenario::Rate;
use std::fs;

#[test]
fn two_brokers_take_turns_at_saturation_and_at_a_common_rate() {
    let directory = tempfile::tempdir().unwrap();
    let json = directory.path().join("compare.json");
    let json_text = json.display().to_string();
    let arguments = [
        "compare",
        "--against",
        "nats-server",
        "--trunkline",
        trunkline(),
        "--scenarios",
        "one-to-one-128",
        "--pairs",
        "2",
        "--json",
        &json_text,
    ];
    let ran = ran(&[&arguments[..], &SHORT].concat());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(
        ran.out.contains("one-to-one-128, at saturation, 2 rounds"),
        "{}",
        ran.out
    );
    assert!(ran.out.contains("fewer than 5 rounds"), "{}", ran.out);
    let versions = format!(
        "versions: trunkline {} | nats-server 2.",
        env!("CARGO_PKG_VERSION")
    );
    assert!(ran.out.contains(&versions), "{}", ran.out);

    let comparison: Comparison = serde_json::from_str(&fs::read_to_string(&json).unwrap()).unwrap();
    assert_eq!(comparison.servers, ["trunkline", "nats-server"]);
    let [saturation, rate] = &comparison.cases[..] else {
        panic!("two cases: {comparison:?}");
    };
    assert_eq!(saturation.scenario.rate, Rate::Saturate);
    // By default, the load threads have cores of their own, if there are several.
    let records = saturation.rounds.iter().flat_map(|round| &round.records);
    for record in records {
        assert_eq!(record.generator_cores, spare_cores(&[]));
    }
    let order: Vec<Vec<&str>> = saturation
        .rounds
        .iter()
        .map(|round| {
            round
                .records
                .iter()
                .map(|record| record.server.name.as_str())
                .collect()
        })
        .collect();
    assert_eq!(
        order,
        [["trunkline", "nats-server"], ["nats-server", "trunkline"]]
    );
    let Rate::PerSecond(offered) = rate.scenario.rate else {
        panic!("a rate");
    };
    let slowest = saturation.rounds.iter().flat_map(|round| &round.records);
    assert!(
        slowest
            .map(|record| record.published.messages_per_s)
            .any(|most| offered < most)
    );
    for case in &comparison.cases {
        let ratios = &case.ratios["nats-server"];
        assert!(ratios.server_ns_per_message.unwrap().median > 0.0);
        assert!(ratios.p99.unwrap().least <= ratios.p99.unwrap().greatest);
        let addresses = case.rounds.iter().flat_map(|round| &round.records);
        assert!(addresses.clone().all(|record| record.verdict.is_clean()));
        // Each run starts a new process on another port.
        let mut ports: Vec<&str> = addresses
            .map(|record| record.server.address.as_str())
            .collect();
        ports.sort_unstable();
        ports.dedup();
        assert!(ports.len() > 1);
    }
}

#[test]
fn a_link_to_trunkline_does_not_pass_for_nats_server() {
    let directory = tempfile::tempdir().unwrap();
    std::os::unix::fs::symlink(trunkline(), directory.path().join("nats-server")).unwrap();
    let arguments = [
        "compare",
        "--against",
        "nats-server",
        "--trunkline",
        trunkline(),
        "--scenarios",
        "one-to-one-16",
        "--pairs",
        "1",
    ];
    let mut command = bench(&[&arguments[..], &SHORT].concat());
    let output = command.env("PATH", directory.path()).output().unwrap();
    let errors = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(errors.contains("is a link to Trunkline"), "{errors}");
}

#[test]
fn unsupported_scenarios_are_skipped_with_a_warning() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    fs::write(
        &file,
        "[simple]\nprotocol = 'nats'\ncommand = ['nats-server', '-a', '127.0.0.1', '-p', '{port}']\n\
         ready = { expect = 'INFO ' }\ncannot = ['queue-groups']\n",
    )
    .unwrap();
    let file = file.display().to_string();
    let arguments = [
        "compare",
        "--servers",
        &file,
        "--first",
        "nats-server",
        "--against",
        "simple",
        "--scenarios",
        "queue-4,one-to-one-16",
        "--at",
        "saturation",
        "--pairs",
        "1",
        "--pin",
        "none",
    ];
    let ran = ran(&[&arguments[..], &SHORT].concat());
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert!(
        ran.out
            .contains("queue-4: simple has no queue groups and is left out"),
        "{}",
        ran.out
    );
    assert!(
        ran.out.contains("one-to-one-16, at saturation, 1 round\n"),
        "{}",
        ran.out
    );
    assert!(!ran.out.contains("queue-4, at"), "{}", ran.out);
    assert!(
        ran.out.contains("load generator: not pinned\n"),
        "{}",
        ran.out
    );
}

#[test]
fn a_server_that_always_fails_leaves_nothing_to_show() {
    let ran = ran(&[
        "compare",
        "--first",
        "nats-server",
        "--against",
        "trunkline",
        "--trunkline",
        trunkline(),
        "--flags",
        "trunkline=--no-such-option",
        "--scenarios",
        "one-to-one-16",
        "--pairs",
        "1",
        "--duration",
        "50ms",
        "--warm-up",
        "0s",
    ]);
    assert_eq!(ran.code, Some(2), "{ran:?}");
    assert!(
        ran.out.contains("trunkline failed and is left out"),
        "{}",
        ran.out
    );
    assert!(ran.err.contains("nothing was compared"), "{}", ran.err);
}
