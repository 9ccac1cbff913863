//! Plays the dialogues in `tests/jetstream/dialogues` against nats-server, from which they were
//! taken, and against Trunkline.

use super::dialogue::{Step, is_answer, is_expected, shown, shown_stored, steps};
use crate::support::{Folder, Launch, RawClient, Server, wait_until};
use std::collections::BTreeMap;
use std::fs;
use std::path::Path;
use std::thread;
use std::time::Duration;

/// How long a look is repeated until it shows the expected state.
const LAG_MAX: Duration = Duration::from_secs(5);

#[test]
fn nats_server_says_the_same() {
    play_all(|| Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}")));
}

on_1_2_and_4_shards!(trunkline_says_the_same);

fn trunkline_says_the_same(shards: u32) {
    play_all(|| Launch::trunkline(shards));
}

fn play_all(launch: impl Fn() -> Launch) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/jetstream/dialogues");
    let mut differences = String::new();
    let mut count = 0;
    for entry in fs::read_dir(folder).expect("the folder exists") {
        let path = entry.expect("an entry").path();
        let text = fs::read_to_string(&path).expect("a text");
        count += 1;
        for difference in play(&text, launch()) {
            differences += &format!("\n{}{difference}", path.display());
        }
    }
    assert!(differences.is_empty(), "{differences}");
    assert!(count > 0, "there are dialogues");
}

/// Plays a dialogue on a server of its own. Returns the differences.
fn play(text: &str, launch: Launch) -> Vec<String> {
    let is_trunkline = launch.is_trunkline();
    let store = Folder::create().expect("a folder");
    let limits = "max_file_store: 1TB, max_memory_store: 1TB";
    let own = rows(text, "j");
    let others = rows(text, "c");
    let config = format!(
        "jetstream {{ store_dir: {:?}, {limits}\n{own} }}\n{others}",
        store.path()
    );
    let path = store.path().join("server.conf");
    fs::write(&path, config).expect("the folder exists");
    let server = launch.flags(["-c", &path.to_string_lossy()]).start();
    let server = server.unwrap_or_else(|error| panic!("{error}"));
    let mut clients = BTreeMap::new();
    let mut user = "";
    let steps = steps(text);
    let mut last = String::new();
    let mut steps = steps.iter().peekable();
    let mut differences = Vec::new();
    for (line, number) in text.lines().zip(1..) {
        if let Some(next) = line.strip_prefix("u ") {
            user = next;
        }
        let subject = line.strip_prefix("s ");
        let step = steps.next_if(|step| step.line == number);
        if subject.is_none() && step.is_none() {
            continue;
        }
        let client = clients.entry(user).or_insert_with(|| join(&server, user));
        if let Some(subject) = subject {
            let subscribe = format!("SUB {subject} 3\r\n");
            client.send(subscribe.as_bytes()).expect("the server reads");
            client.sync().expect("the server answers");
        }
        if let Some(step) = step {
            thread::sleep(step.wait);
            // A timer may be late on a busy machine, and nats-server does much after an answer.
            let may_lag = is_a_look(step) && (!is_trunkline || !step.wait.is_zero());
            let mut difference = None;
            wait_until(LAG_MAX * u32::from(may_lag), || {
                difference = take(step, user, &mut *client, &mut last);
                difference.is_none()
            });
            differences.extend(difference);
        }
    }
    differences
}

/// Whether the step asks for a state and changes none, so that it can be repeated.
fn is_a_look(step: &Step) -> bool {
    let looks = ["INFO", "STREAM.INFO.", "STREAM.MSG.GET.", "CONSUMER.INFO."];
    let request = step.subject.strip_prefix("$JS.API.").unwrap_or_default();
    step.answers.len() == 1 && looks.iter().any(|look| request.starts_with(look))
}

/// What the rows of this kind say.
fn rows(text: &str, kind: &str) -> String {
    let rows = text.lines().filter_map(|line| line.split_once(' '));
    let rows = rows.filter(|(other, _)| *other == kind);
    rows.map(|(_, row)| format!("{row}\n")).collect()
}

fn join(server: &Server, user: &str) -> RawClient {
    let credentials = match user {
        "" => String::new(),
        user => format!(r#","user":"{user}","pass":"p""#),
    };
    // Like the client libraries, it is not pedantic, so a rollup may have wildcards in its subject.
    let options = r#""verbose":false,"pedantic":false,"headers":true,"no_responders":true"#;
    let mut client = server.join(&format!("{{{options}{credentials}}}"));
    let subscribe = format!("SUB reply.{user}_.* 1\r\nSUB push 2\r\nSUB fast.> 4\r\n");
    client.send(subscribe.as_bytes()).expect("the server reads");
    client.sync().expect("the server answers");
    client
}

/// Sends one message. Returns the difference, if the answers are others. `last` is the reply
/// subject of the last message from a consumer.
fn take(step: &Step, user: &str, client: &mut RawClient, last: &mut String) -> Option<String> {
    let reply = match &*step.reply {
        "" => String::new(),
        reply => match reply.strip_prefix("reply.") {
            Some(line) => format!("reply.{user}_.{line} "),
            None => format!("{reply} "),
        },
    };
    let headers = &step.headers;
    let payload = &step.payload;
    let subject = match &*step.subject {
        "$LAST" => last.clone(),
        subject => subject.to_owned(),
    };
    let size = headers.len() + payload.len();
    let head = match headers.len() {
        0 => format!("PUB {subject} {reply}{size}\r\n"),
        length => format!("HPUB {subject} {reply}{length} {size}\r\n"),
    };
    let message = [head.as_bytes(), headers, payload.as_bytes(), b"\r\n"].concat();
    client.send(&message).expect("the server reads");
    if step.answers.is_empty() {
        let silence = client.silence(Duration::from_millis(100));
        return silence.err().map(|error| {
            let line = step.line;
            format!(":{line}: {subject}: expected no answer: {error}")
        });
    }
    step.answers.iter().find_map(|expected| {
        let got = match client.message() {
            Ok(message) => {
                let is_headed = message.body.starts_with(b"NATS/1.0");
                let end = is_headed
                    .then(|| message.body.windows(4).position(|end| end == b"\r\n\r\n"))
                    .flatten();
                let (headers, payload) = message.body.split_at(end.map_or(0, |end| end + 4));
                if is_answer(&message.subject) {
                    shown(headers, payload)
                } else {
                    *last = message.reply;
                    shown_stored(&message.subject, last, headers, payload)
                }
            }
            Err(error) => error.to_string(),
        };
        let line = step.line;
        let payload = &step.payload;
        (!is_expected(&got, expected))
            .then(|| format!(":{line}: {subject} {payload}\nexpected {expected}\ngot      {got}\n"))
    })
}
