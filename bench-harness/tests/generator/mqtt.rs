//! QoS 1 and 2, version 5, persistent sessions and the trials, with real servers and small sizes.

use crate::command::{rejection, result};
use crate::drivers::{server, started};
use bench_harness::record::Trials;
use bench_harness::scenario::file::ScenarioFile;
use bench_harness::{Comparison, Record};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;

const SCENARIOS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/mqtt.toml");

#[test]
fn each_message_is_acknowledged_and_arrives_once() {
    for (server, options) in [
        ("trunkline-mqtt", "--qos 0 --mqtt-version 5"),
        (
            "trunkline-mqtt",
            "--qos 2 --session persistent --mqtt-version 5",
        ),
        ("trunkline-mqtt-sync-2m", "--qos 1 --session persistent"),
        ("nats-server-mqtt", "--qos 2"),
        ("mosquitto-tuned", "--qos 1 --mqtt-version 5 --rate 5k"),
    ] {
        let (record, text): (Record, _) = result(&format!(
            "run --start {server} {options} --window 16 --subscribers 2 --messages 300 --warm-up 0"
        ));
        assert!(record.verdict.is_clean(), "{text}");
        assert!(record.published.messages > 0, "{text}");
        assert_eq!(record.delivered.messages, 2 * record.published.messages);
    }
}

#[test]
fn the_scenarios_of_the_file_are_compared() {
    let file = ScenarioFile::read(Path::new(SCENARIOS)).unwrap();
    assert!(file.scenarios().iter().all(|each| each.mqtt.is_some()));
    let (comparison, text): (Comparison, _) = result(
        "compare --file mqtt.toml --first trunkline-mqtt --against mosquitto-tuned --pairs 1 \
         --at saturation --duration 50ms --warm-up 20ms --scenarios qos-1 --mqtt-version 5",
    );
    let case = &comparison.cases[0];
    let mqtt = case.scenario.mqtt.unwrap();
    assert_eq!(mqtt.to_string(), "MQTT 5, QoS 1, window 256");
    assert!(case.ratios.contains_key("mosquitto-tuned"), "{text}");
}

#[test]
fn each_trial_has_its_figures_for_each_server() {
    for (trial, figures) in [
        ("idle", 5),
        ("sessions", 7),
        ("retained", 6),
        ("filters", 4),
    ] {
        let (trials, text): (Trials, _) = result(&format!(
            "mqtt {trial} --against nats-server-mqtt,mosquitto-tuned --count 10 --warm-up 0 \
             --duration 20ms --pairs 1"
        ));
        let counts: Vec<usize> = trials.rounds[0].values().map(BTreeMap::len).collect();
        assert_eq!(counts, [figures; 3], "{text}");
    }
}

#[test]
fn a_server_that_changes_retained_messages_has_no_result() {
    let directory = tempfile::tempdir().unwrap();
    let file = directory.path().join("servers.toml");
    let table = r#"
        [trunkline-mqtt]
        protocol = "mqtt"
        command = ["trunkline", "-a", "127.0.0.1", "-p", "-1", "-c", "{config}"]
        config = '''
            jetstream { store_dir: "{directory}" }
            mqtt { listen: "127.0.0.1:{port}" }
            mappings { "devices.1.state": "devices.0.state" }'''
    "#;
    fs::write(&file, table).unwrap();
    let text = rejection(&format!(
        "mqtt retained --count 2 --servers {}",
        file.display()
    ));
    assert!(text.contains("devices/0/state is unexpected"), "{text}");
}

#[test]
fn wrong_options_are_rejected() {
    for (line, words) in [
        ("run --qos 3 --start trunkline-mqtt", "`qos` is 3"),
        (
            "run --qos 1 --window 70k --start trunkline-mqtt",
            "`window` is 70000",
        ),
        (
            "run --qos 1 --jetstream publish --start trunkline-mqtt",
            "options of MQTT",
        ),
        ("run --qos 1 --start trunkline", "the scenario is for MQTT"),
        (
            "run --mqtt-version 5 --start nats-server-mqtt",
            "does not support MQTT 5",
        ),
        ("mqtt idle --against nats-server", "does not support MQTT"),
    ] {
        let text = rejection(line);
        assert!(text.contains(words), "{line}: {text}");
    }
}

/// Mosquitto closes a silent connection after one and a half times its `max_keepalive`.
#[test]
fn idle_clients_keep_to_the_servers_keep_alive() {
    let mut mosquitto = server("mosquitto-tuned");
    mosquitto.config.push_str("max_keepalive 10\n");
    let mosquitto = started(&mosquitto);

    let (record, text): (Record, _) = result(&format!(
        "run -s mqtt://{} --mqtt-version 5 --rate 10 --duration 22s --warm-up 0",
        mosquitto.address
    ));
    assert_eq!(record.delivered.messages, 220, "{text}");
}
