//! Compares the handling of configurations with the responses of nats-server 2.15.1, on a stream
//! with the subjects `a.>`.

use super::*;
use crate::config::ConsumerLimits;
use crate::json::{self, UnknownFields};
use trunkline_base::budget::Meter;

const NONE: ConsumerLimits = ConsumerLimits {
    max_ack_pending: 0,
    inactive_threshold: Nanos::ZERO,
};

fn read(text: &str) -> ConsumerConfig {
    json::read(text.as_bytes(), UnknownFields::Reject).expect("a configuration")
}

/// Returns the filled-in configuration, or the error's code and text.
fn outcome(text: &str, limits: ConsumerLimits, pedantic: bool) -> String {
    let stream = StreamConfig {
        subjects: vec!["a.>".to_owned()],
        num_replicas: 1,
        consumer_limits: limits,
        ..StreamConfig::default()
    };
    let around = ConfigContext {
        stream: &stream,
        account: &AccountLimits::default(),
        max_ack_pending: 0,
        max_request_batch: 0,
    };
    let mut config = read(text);
    let filled = fill_defaults(&mut config, &around, pedantic);
    match filled.and_then(|()| check(&config, &around)) {
        Ok(()) => String::from_utf8(json::write(&config)).expect("text"),
        Err(error) => format!("{} {}", error.err_code, error.description),
    }
}

#[test]
fn missing_fields_are_filled_in() {
    for (text, expected) in [
        (
            r#"{}"#,
            r#"{"deliver_policy":"all","ack_policy":"none","max_deliver":-1,"replay_policy":"instant","max_waiting":512,"inactive_threshold":5000000000,"num_replicas":0}"#,
        ),
        (
            r#"{"durable_name":"x","ack_policy":"all","backoff":[1000000000,2000000000],"max_deliver":-5}"#,
            r#"{"durable_name":"x","deliver_policy":"all","ack_policy":"all","ack_wait":1000000000,"max_deliver":-1,"backoff":[1000000000,2000000000],"replay_policy":"instant","max_waiting":512,"max_ack_pending":1000,"num_replicas":0}"#,
        ),
        (
            r#"{"deliver_subject":"d","max_ack_pending":-7,"ack_policy":"explicit"}"#,
            r#"{"deliver_policy":"all","ack_policy":"explicit","ack_wait":30000000000,"max_deliver":-1,"replay_policy":"instant","max_ack_pending":-1,"deliver_subject":"d","inactive_threshold":5000000000,"num_replicas":0}"#,
        ),
        (
            r#"{"ack_policy":"flow_control","deliver_subject":"d"}"#,
            r#"{"deliver_policy":"all","ack_policy":"flow_control","max_deliver":-1,"replay_policy":"instant","max_ack_pending":1000,"flow_control":true,"deliver_subject":"d","idle_heartbeat":1000000000,"inactive_threshold":5000000000,"num_replicas":0}"#,
        ),
        (
            r#"{"priority_policy":"pinned_client","priority_groups":["a"],"ack_policy":"explicit"}"#,
            r#"{"deliver_policy":"all","ack_policy":"explicit","ack_wait":30000000000,"max_deliver":-1,"replay_policy":"instant","max_waiting":512,"max_ack_pending":1000,"inactive_threshold":5000000000,"num_replicas":0,"priority_groups":["a"],"priority_policy":"pinned_client","priority_timeout":120000000000}"#,
        ),
        (
            r#"{"filter_subjects":["*.b","a.*"],"sample_freq":"30%"}"#,
            r#"{"deliver_policy":"all","ack_policy":"none","max_deliver":-1,"filter_subjects":["*.b","a.*"],"replay_policy":"instant","sample_freq":"30%","max_waiting":512,"inactive_threshold":5000000000,"num_replicas":0}"#,
        ),
    ] {
        assert_eq!(outcome(text, NONE, false), expected, "{text}");
    }
}

#[test]
fn the_first_mistake_is_reported() {
    for (text, expected) in [
        (
            r#"{"num_replicas":-1}"#,
            "10133 replicas count cannot be negative",
        ),
        (
            r#"{"backoff":[-1]}"#,
            "10184 consumer backoff needs to be positive",
        ),
        (
            r#"{"ack_wait":-1}"#,
            "10183 consumer ack wait needs to be positive",
        ),
        (
            r#"{"ack_policy":"flow_control"}"#,
            "10218 flow control ack policy requires a push based consumer",
        ),
        (
            r#"{"ack_policy":"flow_control","deliver_subject":"d","ack_wait":1}"#,
            "10221 flow control ack policy requires unset ack wait",
        ),
        (
            r#"{"ack_policy":"flow_control","deliver_subject":"d","max_deliver":3}"#,
            "10222 flow control ack policy requires unset max deliver",
        ),
        (
            r#"{"backoff":[1,2,3],"max_deliver":2,"ack_policy":"explicit"}"#,
            "10116 max deliver is required to be > length of backoff values",
        ),
        (
            r#"{"deliver_subject":"a.*"}"#,
            "10079 consumer deliver subject has wildcards",
        ),
        (
            r#"{"deliver_subject":"d..e"}"#,
            "10112 invalid push consumer deliver subject",
        ),
        (
            r#"{"deliver_subject":"a.b"}"#,
            "10081 consumer deliver subject forms a cycle",
        ),
        (
            r#"{"deliver_subject":"d","max_waiting":3}"#,
            "10080 consumer in push mode can not set max waiting",
        ),
        (
            r#"{"deliver_subject":"d","max_ack_pending":3}"#,
            "10082 consumer requires ack policy for max ack pending",
        ),
        (
            r#"{"deliver_subject":"d","idle_heartbeat":99999999}"#,
            "10083 consumer idle heartbeat needs to be >= 100ms",
        ),
        (
            r#"{"rate_limit_bps":5}"#,
            "10086 consumer in pull mode can not have rate limit set",
        ),
        (
            r#"{"idle_heartbeat":1000000000}"#,
            "10088 consumer idle heartbeat requires a push based consumer",
        ),
        (
            r#"{"flow_control":true}"#,
            "10089 consumer flow control requires a push based consumer",
        ),
        (
            r#"{"max_expires":999999}"#,
            "10115 consumer max request expires needs to be >= 1ms",
        ),
        (
            r#"{"direct":true}"#,
            "10090 consumer direct requires a push based consumer",
        ),
        (
            r#"{"direct":true,"deliver_subject":"d","durable_name":"x"}"#,
            "10091 consumer direct requires an ephemeral consumer",
        ),
        (
            r#"{"filter_subject":"a","filter_subjects":["b"]}"#,
            "10136 consumer cannot have both FilterSubject and FilterSubjects specified",
        ),
        (
            r#"{"filter_subjects":[""]}"#,
            "10139 consumer filter in FilterSubjects cannot be empty",
        ),
        (r#"{"filter_subject":"a..b"}"#, "10052 invalid subject"),
        (
            r#"{"filter_subjects":["a.*","a.b"]}"#,
            "10138 consumer subject filters cannot overlap",
        ),
        (
            r#"{"filter_subjects":["a.b","a.b"]}"#,
            "10138 consumer subject filters cannot overlap",
        ),
        (
            r#"{"deliver_policy":"last","opt_start_seq":3}"#,
            "10094 consumer delivery policy is deliver last, but optional start sequence is also set",
        ),
        (
            r#"{"deliver_policy":"new","opt_start_time":"2024-01-01T00:00:00Z"}"#,
            "10094 consumer delivery policy is deliver new, but optional start time is also set",
        ),
        (
            r#"{"deliver_policy":"last_per_subject"}"#,
            "10094 consumer delivery policy is deliver last per subject, but optional filter subject is not set",
        ),
        (
            r#"{"deliver_policy":"by_start_sequence"}"#,
            "10094 consumer delivery policy is deliver by start sequence, but optional start sequence is not set",
        ),
        (
            r#"{"deliver_policy":"by_start_sequence","opt_start_seq":2,"opt_start_time":"2024-01-01T00:00:00Z"}"#,
            "10094 consumer delivery policy is deliver by start sequence, but optional start time is also set",
        ),
        (
            r#"{"deliver_policy":"by_start_time"}"#,
            "10094 consumer delivery policy is deliver by start time, but optional start time is not set",
        ),
        (
            r#"{"deliver_policy":"by_start_time","opt_start_seq":2,"opt_start_time":"2024-01-01T00:00:00Z"}"#,
            "10094 consumer delivery policy is deliver by start time, but optional start start sequence is also set",
        ),
        (
            r#"{"sample_freq":"x"}"#,
            r#"10095 failed to parse consumer sampling configuration: strconv.Atoi: parsing "x": invalid syntax"#,
        ),
        (
            r#"{"sample_freq":"-3"}"#,
            "10095 failed to parse consumer sampling configuration: <nil>",
        ),
        (
            r#"{"deliver_subject":"d","flow_control":true}"#,
            "10108 consumer with flow control also needs heartbeats",
        ),
        (
            r#"{"priority_policy":"overflow"}"#,
            "10159 Setting PriorityPolicy requires at least one PriorityGroup to be set",
        ),
        (
            r#"{"priority_policy":"overflow","priority_groups":[""]}"#,
            "10161 Group name cannot be an empty string",
        ),
        (
            r#"{"priority_policy":"overflow","priority_groups":["aaaaaaaaaaaaaaaaa"]}"#,
            "10162 Valid priority group name must match A-Z, a-z, 0-9, -_/=)+ and may not exceed 16 characters",
        ),
        (
            r#"{"priority_policy":"overflow","priority_groups":["a"],"deliver_subject":"d"}"#,
            "10178 priority groups can not be used with push consumers",
        ),
        (
            r#"{"priority_groups":["a"]}"#,
            "10196 consumer can not have priority groups when policy is none",
        ),
        (
            r#"{"priority_timeout":5}"#,
            "10197 PinnedTTL cannot be set when PriorityPolicy is none",
        ),
    ] {
        assert_eq!(outcome(text, NONE, false), expected, "{text}");
    }
}

#[test]
fn texts_and_metadata_have_a_maximum_length() {
    for (field, max) in [("description", 4096), ("metadata", 128 * 1024)] {
        let config = |len: usize| match field {
            "description" => format!(r#"{{"description":"{}"}}"#, "x".repeat(len)),
            _ => format!(r#"{{"metadata":{{"a":"{}"}}}}"#, "x".repeat(len - 1)),
        };
        assert!(
            outcome(&config(max), NONE, false).starts_with('{'),
            "{field}"
        );
        let rejected = outcome(&config(max + 1), NONE, false);
        assert!(
            rejected.starts_with("10107") || rejected.starts_with("10135"),
            "{rejected}"
        );
    }
}

#[test]
fn limits_of_the_stream_are_defaults_and_maxima() {
    let limited = ConsumerLimits {
        max_ack_pending: 50,
        inactive_threshold: Nanos::from_secs(60),
    };
    let filled_in = outcome(r#"{"ack_policy":"explicit"}"#, limited, false);
    assert!(filled_in.contains(r#""max_ack_pending":50,"inactive_threshold":60000000000"#));
    for (text, expected) in [
        (
            r#"{"ack_policy":"explicit","max_ack_pending":51}"#,
            "10121 consumer max ack pending exceeds system limit of 50",
        ),
        (
            r#"{"inactive_threshold":61000000000}"#,
            "10153 consumer inactive threshold exceeds system limit of 1m0s",
        ),
    ] {
        assert_eq!(outcome(text, limited, false), expected, "{text}");
    }
}

#[test]
fn pedantic_requests_are_not_corrected() {
    for (text, expected) in [
        (r#"{"max_deliver":-2}"#, "max_deliver must be set to -1"),
        (r#"{"max_waiting":-1}"#, "max_waiting must not be negative"),
        (
            r#"{"max_ack_pending":-2}"#,
            "max_ack_pending must be set to -1",
        ),
        (
            r#"{"idle_heartbeat":-1}"#,
            "idle_heartbeat must not be negative",
        ),
        (
            r#"{"backoff":[5],"ack_wait":6}"#,
            "first backoff value has to equal batch AckWait",
        ),
    ] {
        let expected = format!("10157 pedantic mode: {expected}");
        assert_eq!(outcome(text, NONE, true), expected, "{text}");
        assert!(outcome(text, NONE, false).starts_with('{'), "{text}");
    }
}

#[test]
fn a_work_queue_gives_each_message_to_one_consumer() {
    let other = read(r#"{"filter_subject":"w.a.*"}"#);
    let all = ConsumerConfig::default();
    for (text, others, expected) in [
        (r#"{"ack_policy":"all"}"#, vec![], Some(10098)),
        (
            r#"{"ack_policy":"explicit","deliver_policy":"new"}"#,
            vec![],
            Some(10101),
        ),
        (r#"{"ack_policy":"explicit"}"#, vec![], None),
        (r#"{"ack_policy":"explicit"}"#, vec![&other], Some(10099)),
        (
            r#"{"ack_policy":"explicit","filter_subject":"w.*.b"}"#,
            vec![&other],
            Some(10100),
        ),
        (
            r#"{"ack_policy":"explicit","filter_subject":"w.b"}"#,
            vec![&other],
            None,
        ),
        (
            r#"{"ack_policy":"explicit","filter_subject":"w.b"}"#,
            vec![&other, &all],
            Some(10100),
        ),
    ] {
        let found = check_work_queue(&read(text), others.into_iter(), &Meter::default());
        assert_eq!(found.err().map(|error| error.err_code), expected, "{text}");
    }
}

#[test]
fn some_fields_stay_as_they_are() {
    let pull = read(r#"{"ack_policy":"explicit","max_deliver":-1}"#);
    let push = read(r#"{"deliver_subject":"d"}"#);
    for (old, text, expected) in [
        (
            &pull,
            r#"{"deliver_policy":"new"}"#,
            "10012 deliver policy can not be updated",
        ),
        (
            &pull,
            r#"{"ack_policy":"all"}"#,
            "10012 ack policy can not be updated",
        ),
        (
            &pull,
            r#"{"deliver_subject":"d"}"#,
            "10012 can not update pull consumer to push based",
        ),
        (
            &pull,
            r#"{"max_waiting":3}"#,
            "10012 max waiting can not be updated",
        ),
        (
            &pull,
            r#"{"backoff":[1,2],"max_deliver":1}"#,
            "10116 max deliver is required to be > length of backoff values",
        ),
        (
            &pull,
            r#"{"description":"new","max_ack_pending":7}"#,
            "none",
        ),
        (
            &push,
            r#"{"idle_heartbeat":2}"#,
            "10012 heart beats can not be updated",
        ),
        (
            &push,
            r#"{"deliver_subject":"d2"}"#,
            "10013 consumer name already in use",
        ),
    ] {
        let mut changed = serde_json::to_value(old).expect("plain data");
        let change: serde_json::Value = serde_json::from_str(text).expect("JSON");
        for (key, value) in change.as_object().expect("an object") {
            changed[key] = value.clone();
        }
        let found = update(old, &read(&changed.to_string()), true).err();
        let found = found.map(|error| format!("{} {}", error.err_code, error.description));
        assert_eq!(found.as_deref().unwrap_or("none"), expected, "{text}");
    }
    assert_eq!(
        update(&push, &read(r#"{"deliver_subject":"d2"}"#), false),
        Ok(())
    );
}

#[test]
fn the_servers_metadata_makes_no_difference() {
    let one = read(r#"{"metadata":{"a":"b","_nats.ver":"2.15.1"}}"#);
    assert!(is_same(&one, &read(r#"{"metadata":{"a":"b"}}"#)));
    assert!(!is_same(&one, &read(r#"{"metadata":{"a":"c"}}"#)));
}
