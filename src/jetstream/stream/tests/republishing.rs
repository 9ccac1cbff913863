//! Checks the failures in the middle of republishing. The tests play the stream with the letter.

use super::*;
use crate::json::Base64Bytes;
use serde_json::{Value, json};

/// Such a stream has no duplicate window.
const WITH_A_SOURCE: &str = r#","sources":[{"name":"FEED"}]"#;
const HOUR: u64 = 3_600_000_000_000;

/// Republishes the letter that was stored at `time`, and returns the response. The deletion of the
/// letter gets the response `deletion`.
fn republish(stream: &mut Stream, time: &str, deletion: &Value, now: u64) -> String {
    let request = Request {
        call: Call::parse(b"$JS.API.STREAM.REPUBLISH.S.DEAD").expect("a request"),
        reply: b"r",
        headers: b"",
        body: br#"{"seq":1,"subject":"a.job"}"#,
    };
    stream.handle_request(&request, at(now), &mut Everybody);

    let headers =
        b"NATS/1.0\r\nNats-Dead-Letter-Stream: S\r\nNats-Dead-Letter-Subject: a.job\r\n\r\n";
    let [headers, data] = [&headers[..], b"job"].map(|bytes| Base64Bytes(bytes.to_vec()));
    let letter = json!({"message": {"hdrs": headers, "data": data, "time": time}});
    while let Some(effect) = stream.poll_effect() {
        let StreamEffect::Send(request) = effect else {
            continue;
        };
        let response = match &request.to[..] {
            b"$JS.API.STREAM.INFO.DEAD" => "{}".to_owned(),
            b"$JS.API.STREAM.MSG.GET.DEAD" => letter.to_string(),
            b"$JS.API.STREAM.MSG.DELETE.DEAD" => deletion.to_string(),
            _ => continue,
        };
        let response = Publication {
            subject: Subject::new(request.reply.as_bytes()).expect("a subject"),
            reply: b"",
            headers: b"",
            payload: response.as_bytes(),
        };
        stream.handle_republish_response(&response, at(now));
        finish(stream, now);
    }
    answer(stream)
}

fn deleted() -> Value {
    json!({"success": true})
}

fn unavailable() -> Value {
    json!({"error": {"err_code": 10008, "description": "unavailable"}})
}

#[test]
fn a_repetition_only_deletes_the_letter_however_late_it_comes() {
    for fields in ["", WITH_A_SOURCE] {
        let mut stream = stream(fields);
        let response = republish(&mut stream, "noon", &unavailable(), 1);
        assert!(response.contains("stored again as 1,"), "{response}");

        let response = republish(&mut stream, "noon", &deleted(), HOUR);
        assert!(response.ends_with(r#""seq":1}"#), "{response}");
        assert_eq!(stream.core.state().messages, 1);
    }
}

#[test]
fn a_letter_of_a_recreated_stream_is_no_repetition() {
    let mut stream = stream("");
    republish(&mut stream, "noon", &unavailable(), 1);

    let response = republish(&mut stream, "midnight", &deleted(), 2);
    assert!(response.ends_with(r#""seq":2}"#), "{response}");
}

#[test]
fn a_letter_that_is_restored_after_its_deletion_is_no_repetition() {
    let mut stream = stream("");
    republish(&mut stream, "noon", &deleted(), 1);

    let response = republish(&mut stream, "noon", &deleted(), 2);
    assert!(response.ends_with(r#""seq":2}"#), "{response}");
}

#[test]
fn a_letter_stays_if_the_memory_budget_cannot_hold_it() {
    let mut stream = stream("");
    stream.set_memory_allowance(2);

    let response = republish(&mut stream, "noon", &deleted(), 1);
    assert!(response.contains("insufficient resources"), "{response}");
    assert_eq!(stream.core.state().messages, 0);
}
