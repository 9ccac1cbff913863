//! A leader keeps no work in progress that the next one cannot rebuild from the log. So a feature
//! gives the same results with a stepdown after every step as without any.
//!
//! Atomic batches are the exception: nothing is stored before their commit, and the client is told
//! to repeat the batch, as with nats-server.

use super::operator::{servers_in, step_until};
use super::{create, heal, info, keeps_its_rules_in, settle};
use crate::storage::app::{App, bytes_of};
use crate::storage::rules::{Checked, Rule};
use crate::storage::tasks::Inbox;
use crate::storage::verdicts::Survey;
use serde_json::{Value, json};
use std::time::Duration;
use trunkline::base::clock::MonoTime;

/// One step of a script. Its result is what the client can compare.
#[derive(Clone, Copy)]
enum Step {
    /// A subject and header lines.
    Publish(&'static str, &'static str),
    /// The number and the operation of a message in a fast batch.
    Batched(u32, u32),
    /// A call, in which `{}` is the stream, and its body.
    Call(&'static str, &'static str),
    /// Fetches one message of the consumer `C`, and answers it with this.
    Fetch(&'static str),
    Sleep(u64),
}

use Step::{Batched, Call, Fetch, Publish, Sleep};

const CONSUMER: Step = Call(
    "CONSUMER.CREATE.{}.C",
    r#"{"stream_name":"{}","config":{"durable_name":"C","ack_policy":"explicit","max_deliver":2}}"#,
);

#[test]
fn a_fast_batch_outlasts_stepdowns() {
    let script = &[
        Batched(1, 0),
        Batched(2, 1),
        Batched(3, 1),
        Batched(3, 4),
        Batched(5, 1),
        Batched(6, 2),
        Batched(7, 1),
    ];
    compare(r#"{"allow_batched":true}"#, script);
}

#[test]
fn a_fast_batch_outlasts_the_move_of_a_single_replica() {
    let story = async |app: App| {
        app.await_health().await?;
        let config = json!({"name": "M", "subjects": ["M.*"], "allow_batched": true});
        app.create_stream(config).await?;
        perform(&app, "M", Batched(1, 0)).await;
        let source = app.insist("STREAM.INFO.M", &Value::Null).await?["cluster"]["leader"].take();
        app.insist("STREAM.PEER.EVACUATE.M", &json!({"peer": source}))
            .await?;
        let has_moved = |it: &Value| {
            let cluster = &it["cluster"];
            cluster["leader"].is_string()
                && cluster["leader"] != source
                && cluster["desired"].is_null()
        };
        app.call_until("STREAM.INFO.M", &Value::Null, has_moved)
            .await?;
        let answers = perform(&app, "M", Batched(2, 2)).await;
        Rule::Changes.check(answers.to_string().contains(r#""count":2"#), || {
            answers.to_string()
        })
    };
    keeps_its_rules_in(2, 3, |plan| plan.replicas = 1, story);
}

#[test]
fn duplicates_expectations_and_rollups_outlast_stepdowns() {
    let script = &[
        Publish("a", "Nats-Msg-Id: 1\r\n"),
        Publish("a", "Nats-Msg-Id: 1\r\n"),
        Publish("b", "Nats-Expected-Last-Msg-Id: 1\r\nNats-Msg-Id: 2\r\n"),
        Call("STREAM.MSG.DELETE.{}", r#"{"seq":2}"#),
        Publish("b", "Nats-Msg-Id: 2\r\n"),
        Publish("a", "Nats-Expected-Last-Subject-Sequence: 1\r\n"),
        Publish("a", "Nats-Rollup: sub\r\n"),
        Call("STREAM.PURGE.{}", r#"{"keep":1}"#),
    ];
    compare(r#"{"allow_rollup_hdrs":true}"#, script);
}

#[test]
fn counters_outlast_stepdowns() {
    let add = Publish("a", "Nats-Incr: +2\r\n");
    compare(r#"{"allow_msg_counter":true}"#, &[add, add, add]);
}

#[test]
fn lifetimes_and_markers_outlast_stepdowns() {
    let config = r#"{"allow_msg_ttl":true,"subject_delete_marker_ttl":60000000000}"#;
    let script = &[
        Publish("a", "Nats-TTL: 60s\r\n"),
        Publish("b", "Nats-TTL: never\r\n"),
        Sleep(75),
        Sleep(60),
    ];
    compare(config, script);
}

#[test]
fn a_work_queue_outlasts_stepdowns() {
    let job = Publish("a", "");
    let script = &[
        CONSUMER,
        job,
        job,
        job,
        Fetch("+ACK"),
        Fetch("-NAK"),
        // As in nats-server, a new leader waits for the ack again before it redelivers.
        Sleep(35),
        Fetch("-NAK"),
        Fetch("+TERM"),
        Fetch("+ACK"),
    ];
    compare(r#"{"retention":"workqueue"}"#, script);
}

#[test]
fn interest_outlasts_stepdowns() {
    let job = Publish("a", "");
    let delete = Call("CONSUMER.DELETE.{}.C", "");
    let script = &[job, CONSUMER, job, job, Fetch("+ACK"), delete, job];
    compare(r#"{"retention":"interest"}"#, script);
}

#[test]
fn schedules_that_are_due_together_all_run_across_stepdowns() {
    keeps_its_rules_in(4, 3, |_| {}, schedules_are_due);
}

/// Runs a script on `S` without stepdowns, and on `T` with them.
fn compare(config: &'static str, script: &[Step]) {
    let script: &'static [Step] = script.to_vec().leak();
    keeps_its_rules_in(
        2,
        3,
        |_| {},
        async move |app: App| {
            app.await_health().await?;
            let plain = run(&app, "S", config, script).await?;
            let disturbed = run(&app, "T", config, script).await?;
            let difference = plain
                .iter()
                .zip(&disturbed)
                .enumerate()
                .find(|(_, it)| it.0 != it.1);
            Rule::Changes.check(difference.is_none(), || format!("step {difference:?}"))
        },
    );
}

async fn run(app: &App, stream: &str, config: &str, script: &[Step]) -> Checked<Vec<Value>> {
    let mut config: Value = serde_json::from_str(config).expect("JSON");
    config["name"] = json!(stream);
    config["subjects"] = json!([format!("{stream}.*")]);
    app.create_stream(config).await?;
    settle(app).await?;

    let mut results = Vec::new();
    for step in script {
        let mut answer = perform(app, stream, *step).await;
        for varying in [
            "stream",
            "stream_name",
            "created",
            "ts",
            "cluster",
            "config",
        ] {
            answer.as_object_mut().and_then(|it| it.remove(varying));
        }
        if stream == "T" {
            app.insist("STREAM.LEADER.STEPDOWN.T", &Value::Null).await?;
        }
        settle(app).await?;
        let call = format!("STREAM.INFO.{stream}");
        let state = &app.insist(&call, &Value::Null).await?["state"];
        let counts = ["messages", "first_seq", "last_seq"].map(|key| &state[key]);
        results.push(json!([answer, counts]));
    }
    Ok(results)
}

async fn perform(app: &App, stream: &str, step: Step) -> Value {
    match step {
        Publish(token, lines) => {
            let answer = app.request(0, [&format!("{stream}.{token}"), lines], b"");
            answer.await.map(|it| it.json()).unwrap_or_default()
        }
        Batched(number, operation) => {
            let inbox = Inbox::default();
            let sid = app.subscribe(0, "batch.>", &inbox);
            app.sleep(Duration::from_millis(100)).await;
            let reply = format!("batch.id.2.ok.{number}.{operation}.$FI");
            app.say_with_reply(0, &format!("{stream}.a"), &reply, b"");
            let mut answers = Vec::new();
            while let Some(it) = app.next_within(&inbox, Duration::from_millis(200)).await {
                let mut answer = it.json();
                answer["stream"].take();
                answers.push(answer);
            }
            app.unsubscribe(sid);
            json!(answers)
        }
        Call(call, body) => {
            let body = serde_json::from_str(&body.replace("{}", stream)).unwrap_or_default();
            app.call(&call.replace("{}", stream), &body).await
        }
        Fetch(ack) => {
            let inbox = Inbox::default();
            let subject = format!("$JS.API.CONSUMER.MSG.NEXT.{stream}.C");
            let sid = app.subscribe(0, "pull", &inbox);
            app.sleep(Duration::from_millis(100)).await;
            app.say_with_reply(0, &subject, "pull", &bytes_of(&json!({"no_wait": true})));
            let message = app.next_within(&inbox, Duration::from_secs(1)).await;
            app.unsubscribe(sid);
            let message = message.unwrap_or_default();
            // The number of deliveries, and the two sequences.
            let numbers: Vec<&str> = message.reply.rsplit('.').skip(2).take(3).collect();
            if !message.reply.is_empty() {
                app.request(0, [&message.reply, ""], ack.as_bytes()).await;
            }
            json!([message.status(), numbers])
        }
        Sleep(seconds) => {
            app.sleep(Duration::from_secs(seconds)).await;
            Value::Null
        }
    }
}

/// The leader steps down, or is cut off, when it has run only some of them.
async fn schedules_are_due(app: App) -> Checked {
    const SCHEDULES: u64 = 1_500;
    create(&app, json!({"allow_msg_schedules": true})).await?;
    let pattern = app.pick(&["@every 2h", "0 0 0 * * *"]);
    for number in 0..SCHEDULES {
        let lines = format!("Nats-Schedule: {pattern}\r\nNats-Schedule-Target: s.run\r\n");
        let answer = app.request(0, [&format!("s.{number}"), &lines], b"");
        if number % 100 == 99 {
            answer.await;
        }
    }
    let leader = info(&app, |it| it["state"]["messages"] == SCHEDULES).await?;
    let leader = servers_in(&leader)[0];
    settle(&app).await?;

    // A run begins at 22:13, so both patterns are due once in these three hours.
    set_clocks_at_once(&app, 3);
    let last = || {
        let survey = Survey::of(&app.stage().cluster.servers[leader]);
        survey.streams().map(|it| it.state.last_seq).max()
    };
    step_until(&app, "the first run", || {
        last().filter(|it| *it > SCHEDULES)
    })
    .await?;
    if app.chance(70) {
        app.insist("STREAM.LEADER.STEPDOWN.S", &Value::Null).await?;
    } else {
        app.sleep(Duration::from_millis(3)).await;
        app.stage().cluster.servers[leader].paused_until = MonoTime::NEVER;
    }
    app.sleep(Duration::from_secs(10)).await;
    heal(&app);
    settle(&app).await?;
    let runs = info(&app, |_| true).await?["state"]["messages"].as_u64();
    let runs = runs.map(|all| all - SCHEDULES);
    Rule::Once.check(runs == Some(SCHEDULES), || format!("{runs:?} have run"))
}

fn set_clocks_at_once(app: &App, hours_ahead: u64) {
    let cluster = &mut app.stage().cluster;
    for server in &mut cluster.servers {
        server.set_clock(Duration::from_secs(hours_ahead * 3600), cluster.now);
    }
}
