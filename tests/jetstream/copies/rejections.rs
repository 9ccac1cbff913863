//! Mirrors and sources that cannot be.

use super::{add, configure, start};
use crate::support::Launch;
use serde_json::{Value, json};

on_both_servers!(mistakes_get_their_codes, cycles_are_refused);

fn mistakes_get_their_codes(launch: Launch) {
    let (_server, mut client) = start(launch, json!({"max_msg_size": 100, "allow_direct": true}));
    let mut code_of = |config: Value| {
        let answer = configure(&mut client, "CREATE", "X", config);
        answer["error"]["err_code"]
            .as_u64()
            .unwrap_or_else(|| panic!("{answer}"))
    };
    let origin = json!({"name": "O"});
    let all = json!({"src": "o.*", "dest": ""});
    for (key, value, code) in [
        ("subjects", json!(["x"]), 10034),
        ("sources", json!([origin]), 10031),
        ("first_seq", json!(5), 10143),
        ("max_msg_size", json!(99), 10030),
        ("allow_msg_counter", json!(true), 10173),
        ("allow_atomic", json!(true), 10198),
        ("allow_batched", json!(true), 10209),
        ("allow_msg_schedules", json!(true), 10186),
        ("subject_delete_marker_ttl", json!(1_000_000_000), 10052),
        ("pedantic", json!(true), 10157),
    ] {
        assert_eq!(
            code_of(json!({"mirror": origin, key: value})),
            code,
            "{key}"
        );
    }
    for (fields, of_mirror, of_source) in [
        (json!({"name": "a.b"}), 10142, 10141),
        (json!({"consumer": {"name": "C"}}), 10213, 10215),
        (
            json!({"filter_subject": "o.a", "subject_transforms": [all]}),
            10150,
            10144,
        ),
        (
            json!({"subject_transforms": [{"src": "o..a"}]}),
            10151,
            10145,
        ),
        (
            json!({"subject_transforms": [{"src": "o.a", "dest": "x.{{wildcard(1)}}"}]}),
            10154,
            10146,
        ),
        (
            json!({"subject_transforms": [all, {"src": "o.a"}]}),
            10152,
            10147,
        ),
        (json!({"external": {"api": "$JS.API"}}), 10021, 10021),
        (json!({"external": {"api": "x.*"}}), 10052, 10052),
        (
            json!({"external": {"api": "x", "deliver": "y.>"}}),
            10024,
            10024,
        ),
    ] {
        let wrong = super::with(origin.clone(), fields);
        assert_eq!(code_of(json!({"mirror": wrong})), of_mirror, "{wrong}");
        assert_eq!(code_of(json!({"sources": [wrong]})), of_source, "{wrong}");
    }
    assert_eq!(code_of(json!({"sources": [origin, origin]})), 10140);
    assert_eq!(
        code_of(json!({"sources": [origin], "max_msg_size": 99})),
        10046
    );
    assert_eq!(
        code_of(json!({"sources": [origin], "allow_msg_schedules": true})),
        10187
    );

    assert_eq!(
        add(&mut client, "M", json!({"mirror": origin}))["config"]["mirror_direct"],
        true
    );
    let answer = configure(&mut client, "UPDATE", "M", json!({"mirror": {"name": "P"}}));
    assert_eq!(answer["error"]["err_code"], 10055);
}

fn cycles_are_refused(launch: Launch) {
    let (_server, mut client) = start(launch, json!({}));
    add(
        &mut client,
        "A",
        json!({"subjects": ["a"], "sources": [{"name": "B"}]}),
    );
    add(&mut client, "M", json!({"mirror": {"name": "N"}}));
    add(&mut client, "P", json!({"mirror": {"name": "O"}}));
    for (name, config) in [
        ("B", json!({"subjects": ["b"], "sources": [{"name": "A"}]})),
        ("N", json!({"mirror": {"name": "M"}})),
        ("S", json!({"sources": [{"name": "S"}]})),
        ("T", json!({"sources": [{"name": "O"}, {"name": "P"}]})),
    ] {
        let answer = configure(&mut client, "CREATE", name, config);
        assert_eq!(answer["error"]["description"], "detected cycle", "{name}");
    }
    // Each takes only what the other has got from its clients.
    let taking = |own: &str, name: &str, filter: &str| json!({"subjects": [own], "sources": [{"name": name, "filter_subject": filter}]});
    add(&mut client, "C", taking("c", "D", "d"));
    add(&mut client, "D", taking("d", "C", "c"));
}
