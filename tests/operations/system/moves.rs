//! `MOVE`, which moves a client to another shard. Only Trunkline has this request.

use crate::operations::system::stage::Stage;
use crate::support::Launch;
use serde_json::Value;

/// The code and the text of the error; `None` if there is none.
fn order(stage: &mut Stage, body: &str) -> Option<(u64, String)> {
    let answers = stage.ask("$SYS.REQ.SERVER.<id>.MOVE", body);
    let [answer] = &answers[..] else {
        panic!("one answer to {body}, not {answers:?}");
    };
    let answer: Value = serde_json::from_slice(&answer.body).expect("valid JSON");
    assert_eq!(answer["server"]["name"], "stage");
    let error = answer.get("error")?;
    let text = error["description"].as_str().expect("a text").to_owned();
    Some((error["code"].as_u64().expect("a number"), text))
}

#[test]
fn errors_say_why_a_client_does_not_move() {
    let mut stage = Stage::set(Launch::trunkline(2));
    // The first client has not sent `CONNECT`. The second one is the operator.
    let mut other = stage.join("a2");
    for (body, code, text) in [
        ("", 400, "cid and shard are required"),
        (r#"{"cid":3}"#, 400, "cid and shard are required"),
        (r#"{"cid":99,"shard":0}"#, 500, "no such client id"),
        (r#"{"cid":3,"shard":2}"#, 500, "no such shard"),
        (r#"{"cid":3,"shard":300}"#, 500, "no such shard"),
        (r#"{"cid":1,"shard":1}"#, 500, "client has not logged in"),
    ] {
        let error = order(&mut stage, body);
        assert_eq!(error, Some((code, text.to_owned())), "{body}");
    }
    let error = order(&mut stage, r#"{"cid":"x","shard":0}"#);
    assert!(error.is_some_and(|(code, text)| code == 400 && text.contains("cid")));
    for shard in [1, 0] {
        order(&mut stage, &format!(r#"{{"cid":3,"shard":{shard}}}"#));
        let again = order(&mut stage, &format!(r#"{{"cid":3,"shard":{shard}}}"#));
        let text = "client is on this shard already".to_owned();
        assert_eq!(again, Some((500, text)));
        other.sync().expect("the server answers");
    }
}

/// Two shards cannot count to a limit together.
#[test]
fn a_client_with_a_limited_subscription_stays() {
    let mut stage = Stage::set(Launch::trunkline(2));
    let mut other = stage.join("a2");
    other
        .send(b"SUB a 1\r\nUNSUB 1 2\r\nPUB a 1\r\nx\r\n")
        .expect("the server reads");
    assert_eq!(other.message().expect("a message").body, b"x");
    let errors = [0, 1].map(|shard| order(&mut stage, &format!(r#"{{"cid":3,"shard":{shard}}}"#)));
    let is_busy = |error: &Option<(u64, String)>| {
        let text = error.as_ref().map(|(_, text)| text.as_str());
        text.is_some_and(|text| text.starts_with("client is busy"))
    };
    assert!(errors.iter().any(is_busy), "{errors:?}");
    other.send(b"PUB a 1\r\ny\r\n").expect("the server reads");
    assert_eq!(other.message().expect("a message").body, b"y");
    let moved = [0, 1].map(|shard| order(&mut stage, &format!(r#"{{"cid":3,"shard":{shard}}}"#)));
    assert!(moved.contains(&None), "{moved:?}");
    other.sync().expect("the server answers");
}

#[test]
fn a_client_with_many_subscriptions_moves_up_to_the_limit() {
    const LIMIT: usize = 2048;
    let mut stage = Stage::set(Launch::trunkline(2));
    let mut other = stage.join("a2");
    let subscribe = |sid: usize| format!("SUB many.{sid} {sid}\r\n").into_bytes();
    let lines: Vec<u8> = (0..LIMIT).flat_map(subscribe).collect();
    other.send(&lines).expect("the server reads");
    other.sync().expect("the server answers");
    let move_to = |stage: &mut Stage, shard| {
        order(stage, &format!(r#"{{"cid":3,"shard":{shard}}}"#)).map(|(_, text)| text)
    };
    let moved = [0, 1].map(|shard| move_to(&mut stage, shard));
    assert!(moved.contains(&None), "{moved:?}");
    other.send(&subscribe(LIMIT)).expect("the server reads");
    for sid in [0, LIMIT / 2, LIMIT] {
        let publish = format!("PUB many.{sid} 2\r\nhi\r\n");
        other.send(publish.as_bytes()).expect("the server reads");
        let sid = sid.to_string();
        assert_eq!(other.message().expect("a message").sid, sid);
    }
    let rejected = [0, 1].map(|shard| move_to(&mut stage, shard));
    let text = Some(format!("client has more than {LIMIT} subscriptions"));
    assert!(rejected.contains(&text), "{rejected:?}");
}
