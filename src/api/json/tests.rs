//! Compares the parsing of requests with the responses of nats-server 2.15.1.

use super::*;
use serde::Deserialize;
use std::collections::BTreeMap;

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "StreamConfigRequest")]
struct Sample {
    name: String,
    subjects: Vec<String>,
    max_msgs: i64,
    max_msg_size: i32,
    max_age: Nanos,
    first_seq: u64,
    no_ack: bool,
    retention: Retention,
    mirror: Option<Origin>,
    metadata: BTreeMap<String, String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Retention {
    #[default]
    Limits,
    WorkQueue,
}

#[derive(Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, rename = "StreamSource")]
struct Origin {
    name: String,
    opt_start_time: Option<Time>,
}

fn strictly(body: &str) -> Result<Sample, String> {
    read(body.as_bytes(), UnknownFields::Reject)
}

#[test]
fn names_ignore_case_and_null_is_nothing() {
    let sample = strictly(
        r#"{"NAME":"S","Max_Msgs":-1,"subjects":["a",null],"metadata":{"a":"b"},"first_seq":null,
            "retention":"workqueue","mirror":{"opt_start_time":"2020-01-01T01:00:00.5+01:00"}}"#,
    );
    let expected = Sample {
        name: "S".to_owned(),
        max_msgs: -1,
        subjects: vec!["a".to_owned(), String::new()],
        metadata: BTreeMap::from([("a".to_owned(), "b".to_owned())]),
        retention: Retention::WorkQueue,
        mirror: Some(Origin {
            name: String::new(),
            opt_start_time: Some(Time::from_nanos(1_577_836_800_500_000_000)),
        }),
        ..Sample::default()
    };
    assert_eq!(sample, Ok(expected));
    for nothing in ["", " \n", "null", "{}"] {
        assert_eq!(strictly(nothing), Ok(Sample::default()), "{nothing:?}");
    }
}

#[test]
fn mistakes_are_told_in_gos_words() {
    let into = "json: cannot unmarshal";
    let field = "into Go struct field StreamConfigRequest";
    for (body, text) in [
        (
            "[]",
            format!("{into} array into Go value of type server.StreamConfigRequest"),
        ),
        (
            r#"{"name":1}"#,
            format!("{into} number {field}.name of type string"),
        ),
        (
            r#"{"max_msgs":"a"}"#,
            format!("{into} string {field}.max_msgs of type int64"),
        ),
        (
            r#"{"max_msgs":1.0}"#,
            format!("{into} number 1.0 {field}.max_msgs of type int64"),
        ),
        (
            r#"{"max_msg_size":3000000000}"#,
            format!("{into} number 3000000000 {field}.max_msg_size of type int32"),
        ),
        (
            r#"{"first_seq":-1}"#,
            format!("{into} number -1 {field}.first_seq of type uint64"),
        ),
        (
            r#"{"max_age":"1s"}"#,
            format!("{into} string {field}.max_age of type time.Duration"),
        ),
        (
            r#"{"no_ack":1}"#,
            format!("{into} number {field}.no_ack of type bool"),
        ),
        (
            r#"{"subjects":"a"}"#,
            format!("{into} string {field}.subjects of type []string"),
        ),
        (
            r#"{"subjects":["a",1]}"#,
            format!("{into} number into StreamConfigRequest.subjects.1 of type string"),
        ),
        (
            r#"{"metadata":[1]}"#,
            format!("{into} array {field}.metadata of type map[string]string"),
        ),
        (
            r#"{"metadata":{"a":1}}"#,
            format!("{into} number {field}.metadata.a of type string"),
        ),
        (
            r#"{"mirror":1}"#,
            format!("{into} number {field}.mirror of type server.StreamSource"),
        ),
        (
            r#"{"mirror":{"name":1}}"#,
            format!("{into} number {field}.mirror.name of type string"),
        ),
        (
            r#"{"mirror":{"opt_start_time":1}}"#,
            format!("{into} number {field}.mirror.opt_start_time of type time.Time"),
        ),
        (
            r#"{"mirror":{"opt_start_time":"x"}}"#,
            "parsing time \"x\" as \"2006-01-02T15:04:05Z07:00\": cannot parse \"x\" as \"2006\""
                .to_owned(),
        ),
        (
            r#"{"retention":"x"}"#,
            r#"can not unmarshal "\"x\"""#.to_owned(),
        ),
        (
            r#"{"retention":null}"#,
            r#"can not unmarshal "null""#.to_owned(),
        ),
        (r#"{"foo":1}"#, r#"json: unknown field "foo""#.to_owned()),
    ] {
        assert_eq!(strictly(body), Err(text), "{body}");
    }
}

#[test]
fn unknown_fields_can_be_ignored() {
    let sample: Result<Sample, String> = read(br#"{"foo":[1],"name":"S"}"#, UnknownFields::Ignore);
    assert_eq!(sample.map(|sample| sample.name), Ok("S".to_owned()));
}

#[test]
fn times_are_written_as_go_writes_them() {
    let json = |time: Time| String::from_utf8(write(&time)).expect("text");
    assert_eq!(json(Time::default()), "\"0001-01-01T00:00:00Z\"");
    assert!(Time::default().is_zero());
    let nanos = 1_700_000_000_120_000_000;
    let time = Time::from_nanos(nanos);
    assert_eq!(json(time), "\"2023-11-14T22:13:20.12Z\"");
    assert_eq!(time.nanos(), nanos);
    assert!(Time::default().nanos() < 0, "it is cut, not wrapped");
}

#[test]
fn an_empty_request_may_be_an_object() {
    for (body, is) in [
        ("", true),
        ("{}", true),
        ("{ }", true),
        ("[]", false),
        ("x", false),
        (r#"{"a":1}"#, false),
    ] {
        assert_eq!(is_empty(body.as_bytes()), is, "{body}");
    }
    assert!(has_options(b" {") && has_options(b"[") && !has_options(b"x") && !has_options(b""));
}
