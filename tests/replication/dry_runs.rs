//! A dry run changes nothing, and counts what the real change then removes.

use super::client::{EMPTY, code, consumer_request, seconds};
use super::random::Random;
use super::setups::Setup;
use serde_json::{Value, json};
use std::iter::repeat_n;
use std::thread::sleep;
use std::time::{Duration, Instant};

alone_and_replicated!(
    a_lower_size_counts_the_sizes_of_the_messages,
    a_lower_age_counts_old_keys_and_not_sequences,
    a_lower_count_removes_jobs_only_with_discard_old,
    a_narrower_filter_and_a_deleted_consumer_lose_their_interest,
    a_purge_counts_only_its_subjects,
    a_definition_is_judged_and_not_applied,
    random_changes_remove_what_was_predicted,
);

/// Asks for the effect of a change, makes it, and compares. Returns the prediction.
#[track_caller]
fn predict_and_apply(setup: &mut Setup, stream: &str, change: &Value) -> Value {
    let before = setup.messages(stream);
    let info = format!("STREAM.INFO.{stream}");
    let predicted = setup.client.api(&info, json!({ "dry_run": change }));
    assert_eq!(setup.messages(stream), before, "{change}");

    let fields = change.as_object().expect("an object");
    let (call, body) = match fields.iter().next().expect("a change") {
        (key, config) if key == "update" => (format!("STREAM.UPDATE.{stream}"), config.clone()),
        (key, options) if key == "purge" => (format!("STREAM.PURGE.{stream}"), options.clone()),
        (key, config) if key == "consumer" => {
            let name = config["name"].as_str().expect("a name");
            let body = json!({"stream_name": stream, "config": config});
            (format!("CONSUMER.CREATE.{stream}.{name}"), body)
        }
        (_, name) => {
            let name = name.as_str().expect("a name");
            (format!("CONSUMER.DELETE.{stream}.{name}"), EMPTY)
        }
    };
    let real = setup.client.api(&call, body);
    assert_eq!(
        code(&predicted),
        code(&real),
        "{change}: {predicted} {real}"
    );

    let removed = predicted["removed"].as_u64().unwrap_or(0);
    eprintln!("{stream} has {before} messages, and {change} should remove {removed}");
    setup.client.await_messages(stream, before - removed);
    assert_eq!(setup.messages(stream), before - removed);
    predicted
}

#[track_caller]
fn assert_effect(setup: &mut Setup, change: &Value, removed: u64, unfinished: u64) {
    setup.change_leader("S");
    let effect = predict_and_apply(setup, "S", change);
    assert_eq!(effect["removed"], removed, "{effect}");
    assert_eq!(effect["unfinished"], unfinished, "{effect}");
}

fn update(setup: &mut Setup, stream: &str, changes: Value) -> Value {
    json!({"update": setup.client.changed(stream, changes)})
}

fn consumer(name: &str, fields: Value) -> Value {
    json!({"consumer": consumer_request("", name, fields)["config"]})
}

fn a_lower_size_counts_the_sizes_of_the_messages(setup: &mut Setup) {
    setup.add_stream("S", json!({}));
    setup.fill(repeat_n("S.a".to_owned(), 1000), &"x".repeat(20));
    setup.fill(repeat_n("S.a".to_owned(), 10), &"x".repeat(100_000));

    let change = update(setup, "S", json!({"max_bytes": 900 << 10}));
    assert_effect(setup, &change, 1001, 0);
}

fn a_lower_age_counts_old_keys_and_not_sequences(setup: &mut Setup) {
    let config = json!({"max_msgs_per_subject": 1, "duplicate_window": seconds(1)});
    setup.add_stream("S", config);
    setup.fill((0..500).map(|key| format!("S.{key}")), "old");
    let old_until = Instant::now();
    setup.change_leader("S");
    sleep(Duration::from_secs(8));
    setup.fill(repeat_n("S.busy".to_owned(), 2000), "new");

    let change = update(
        setup,
        "S",
        json!({"max_age": old_until.elapsed().as_nanos()}),
    );
    assert_eq!(predict_and_apply(setup, "S", &change)["removed"], 500);
}

fn a_lower_count_removes_jobs_only_with_discard_old(setup: &mut Setup) {
    setup.add_stream("S", json!({"retention": "workqueue", "discard": "new"}));
    setup.fill(repeat_n("S.job".to_owned(), 1000), "job");

    let change = update(setup, "S", json!({"max_msgs": 300}));
    assert_effect(setup, &change, 0, 0);
    let change = update(setup, "S", json!({"discard": "old"}));
    assert_effect(setup, &change, 700, 700);
}

fn a_narrower_filter_and_a_deleted_consumer_lose_their_interest(setup: &mut Setup) {
    setup.add_stream("S", json!({"retention": "interest"}));
    setup.client.add_consumer("S", "c", json!({}));
    setup.fill((0..55).map(|number| format!("S.{}", number / 30)), "");

    assert_effect(
        setup,
        &consumer("c", json!({"filter_subject": "S.0"})),
        25,
        25,
    );
    assert_effect(setup, &json!({"delete_consumer": "c"}), 30, 30);
}

fn a_purge_counts_only_its_subjects(setup: &mut Setup) {
    setup.add_stream("S", json!({}));
    setup.client.add_consumer("S", "c", json!({}));
    setup.fill((0..100).map(|number| format!("S.{}", number % 4)), "");
    let deliveries = setup.client.fetch("S", "c", 40);
    setup.client.ack(&deliveries);

    assert_effect(setup, &json!({"purge": {"filter": "S.1"}}), 25, 15);
    let deletion = json!({"dry_run": {"delete": true}});
    let effect = setup.client.must("STREAM.INFO.S", deletion);
    assert_eq!([&effect["removed"], &effect["unfinished"]], [75, 45]);
    assert_eq!(setup.messages("S"), 75);

    for wrong in [json!({}), json!({"delete": true, "purge": {}})] {
        let request = json!({ "dry_run": wrong });
        setup.client.rejected("STREAM.INFO.S", request, 10025);
    }
}

fn a_definition_is_judged_and_not_applied(setup: &mut Setup) {
    setup.add_stream("S", json!({}));
    let replicas = setup.replicas;
    let mut judge = |call: &str, mut config: Value| {
        config["num_replicas"] = json!(replicas);
        let subject = format!("$JS.API.STREAM.{call}");
        let header = ["Trunkline-Dry-Run: true"];
        code(
            &setup
                .client
                .request(&subject, &header, &config.to_string())
                .json(),
        )
    };

    assert_eq!(judge("CREATE.T", json!({"subjects": ["T"]})), 0);
    assert_eq!(judge("CREATE.T", json!({"subjects": ["S.a"]})), 10065);
    assert_ne!(judge("CREATE.T", json!({"max_bytes": 1_u64 << 60})), 0);
    assert_eq!(judge("CREATE.T", json!({"name": "T"})), 10052);
    assert_eq!(judge("UPDATE.S", json!({"subjects": ["U"]})), 0);
    assert_eq!(judge("UPDATE.T", json!({})), 10059);

    for call in ["PURGE.S", "DELETE.S"] {
        assert_eq!(judge(call, json!({})), 10003);
    }

    setup.client.rejected("STREAM.INFO.T", EMPTY, 10059);
    assert_eq!(setup.client.info("S")["config"]["subjects"], json!(["S.>"]));
    setup.add_stream("T", json!({"subjects": ["T", "U"]}));
}

fn random_limits(random: &mut Random) -> Value {
    let mut limits = json!({"discard": random.pick(&["old", "old", "new"])});
    for (key, max) in [
        ("max_msgs", 60),
        ("max_bytes", 9000),
        ("max_msgs_per_subject", 8),
    ] {
        if random.one_in(3) {
            limits[key] = json!(1 + random.below(max));
        }
    }
    limits
}

fn random_filter(random: &mut Random, stream: &str) -> String {
    format!(
        "{stream}.{}",
        random.pick(&["a.*", "b.*", "*.0", "a.1", ">"])
    )
}

fn random_stream(setup: &mut Setup, random: &mut Random, stream: &str) {
    let retention = random.pick(&["limits", "limits", "interest", "workqueue"]);
    let storage = random.pick(&["file", "memory"]);
    let config =
        json!({"retention": retention, "storage": storage, "duplicate_window": 100_000_000});
    setup.add_stream(stream, config);

    // A work queue rejects overlapping filters, and that is a case too.
    let mut consumers = Vec::new();
    for name in ["c", "d"].into_iter().take(random.below(3)) {
        let filter = json!({"filter_subject": random_filter(random, stream)});
        let request = consumer_request(stream, name, filter);
        if code(
            &setup
                .client
                .api(&format!("CONSUMER.CREATE.{stream}.{name}"), request),
        ) == 0
        {
            consumers.push(name);
        }
    }

    for _ in 0..=random.below(4) {
        let body = "x".repeat(random.pick(&[0, 20, 700]));
        let subjects = (0..=random.below(25)).map(|_| {
            format!(
                "{stream}.{}.{}",
                random.pick(&["a", "b", "c"]),
                random.below(3)
            )
        });
        setup.fill(subjects.collect::<Vec<_>>(), &body);
    }
    for name in consumers {
        let pending = setup.client.consumer(stream, name)["num_pending"].as_u64();
        let pending = usize::try_from(pending.expect("a count")).expect("a small count");
        let mut deliveries = match random.below(pending + 1) {
            0 => continue,
            count => setup.client.fetch(stream, name, count),
        };
        deliveries.retain(|_| !random.one_in(3));
        setup.client.ack(&deliveries);
    }
}

fn random_change(setup: &mut Setup, random: &mut Random, stream: &str) -> Value {
    let name = random.pick(&["c", "d"]);
    match random.below(8) {
        0 => json!({ "delete_consumer": name }),
        1 => consumer(
            name,
            json!({"filter_subject": random_filter(random, stream)}),
        ),
        2 | 3 => {
            let mut options = json!({"filter": random_filter(random, stream)});
            if let Some(key) = random.pick(&[None, Some("seq"), Some("keep")]) {
                options[key] = json!(random.below(30));
            }
            json!({ "purge": options })
        }
        _ => {
            let mut changes = random_limits(random);
            if random.one_in(4) {
                changes["retention"] = json!(random.pick(&["limits", "interest"]));
            }
            if random.one_in(12) {
                sleep(Duration::from_millis(150));
                changes["max_age"] = json!(100_000_000);
                changes["metadata"] = json!({"trunkline.keep_last": random.one_in(2).to_string()});
            }
            update(setup, stream, changes)
        }
    }
}

/// `DRY_RUN_SEEDS=2000` makes a long run.
fn random_changes_remove_what_was_predicted(setup: &mut Setup) {
    let seeds = std::env::var("DRY_RUN_SEEDS").map_or(60, |text| text.parse().expect("a number"));
    let mut removals = 0;
    for seed in 0..seeds {
        let random = &mut Random(seed);
        let stream = &format!("S{seed}");
        random_stream(setup, random, stream);
        if seed % 10 == 0 {
            setup.change_leader(stream);
        }

        for _ in 0..3 {
            let change = random_change(setup, random, stream);
            let effect = predict_and_apply(setup, stream, &change);
            assert!(effect["unfinished"].as_u64() <= effect["removed"].as_u64());
            removals += u64::from(effect["removed"].as_u64() > Some(0));
        }
        setup.client.must(&format!("STREAM.DELETE.{stream}"), EMPTY);
    }
    assert!(
        removals > seeds / 2,
        "only {removals} changes removed anything"
    );
}
