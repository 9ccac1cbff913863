//! Cases that the nats-server dialogues in `tests/jetstream` do not cover.

use super::*;
use crate::errors::{ApiError, STREAM_MAX_BYTES_REQUIRED, STREAM_MAX_STREAM_BYTES_EXCEEDED};
use crate::json::{UnknownFields, read};

const SERVER: ServerLimits = ServerLimits {
    duplicate_window: Nanos::ZERO,
    max_ack_pending: 0,
    max_request_batch: 0,
    default_max_consumers: 0,
    consistent_reads: false,
    durability: trunkline_configuration::model::Durability::Flushed,
    has_sync_interval: false,
    has_archive: false,
    batch: trunkline_configuration::config::jetstream::BatchLimits {
        max_inflight_per_stream: 0,
        max_inflight_total: 0,
        max_msgs: 0,
        timeout: std::time::Duration::ZERO,
    },
};

fn checked(fields: &str, account: &AccountLimits) -> Result<StreamConfig, ApiError> {
    let request = format!(r#"{{"name":"S"{fields}}}"#);
    let config = read(request.as_bytes(), UnknownFields::Reject).expect("a configuration");
    check(config, account, &SERVER)
}

#[test]
fn names_and_texts_may_be_as_long_as_allowed() {
    let description = "x".repeat(4096);
    let value = "x".repeat(128 * 1024 - 1);
    let fields = format!(r#","description":"{description}","metadata":{{"a":"{value}"}}"#);
    assert!(checked(&fields, &AccountLimits::default()).is_ok());
    let config = |length| StreamConfig {
        name: "x".repeat(length),
        ..StreamConfig::default()
    };
    let accepts = |length| check(config(length), &AccountLimits::default(), &SERVER).is_ok();
    assert!(accepts(255) && !accepts(256));
}

#[test]
fn a_stream_may_have_1024_subjects() {
    let fields = |count: u32| {
        let subjects: Vec<String> = (0..count).map(|number| format!("\"s.{number}\"")).collect();
        format!(r#","subjects":[{}]"#, subjects.join(","))
    };
    let accepts = |count| checked(&fields(count), &AccountLimits::default()).is_ok();
    assert!(accepts(1024) && !accepts(1025));
}

#[test]
fn accounts_limit_the_size_of_a_stream() {
    let account = AccountLimits {
        max_bytes_required: true,
        memory_max_stream_bytes: 10,
        ..AccountLimits::default()
    };
    let rejection = |fields| checked(fields, &account).err();
    assert_eq!(rejection(""), Some(STREAM_MAX_BYTES_REQUIRED));
    assert_eq!(rejection(r#","max_bytes":11"#), None, "files have no limit");
    let memory = r#","storage":"memory","max_bytes":10"#;
    assert_eq!(rejection(memory), None);
    let memory = r#","storage":"memory","max_bytes":11"#;
    assert_eq!(rejection(memory), Some(STREAM_MAX_STREAM_BYTES_EXCEEDED));
}

#[test]
fn reservations_end_at_the_limits() {
    let account = AccountLimits {
        max_memory: 100,
        ..AccountLimits::default()
    };
    let fits = |storage, bytes, by_account, by_server| {
        let result = crate::config::check_reservation(
            &account,
            storage,
            bytes,
            by_account,
            1000_u64 - by_server,
        );
        result.is_ok()
    };
    assert!(fits(Storage::Memory, 60, 40, 940));
    assert!(!fits(Storage::Memory, 61, 40, 0), "the account is full");
    assert!(!fits(Storage::Memory, 60, 40, 941), "the server is full");
    assert!(
        !fits(Storage::Memory, 0, 101, 0),
        "the limit has become smaller"
    );
    assert!(fits(Storage::File, 1000, 500, 0));
    assert!(!fits(Storage::File, u64::MAX, 500, 1));
}
