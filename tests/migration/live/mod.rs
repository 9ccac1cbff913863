//! `trunkline migrate --from --to` moves streams from real nats-servers that keep running.
//! `scripts/soak/live-migration` does so under applications, with kills and a narrow link.

mod bad_days;
mod busy;
mod consumers;
mod contents;
mod filling;
mod gate;
mod logins;
mod steps;
mod transaction;

use super::{LATEST, nats, trunkline};
use crate::support::jetstream::{ApiClient, StoringServer};
use serde_json::Value;
use std::io::{BufRead, BufReader};
use std::process::{Child, Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

/// A running command with `--json`. It is killed when it is dropped.
struct Run {
    child: Child,
    lines: Receiver<String>,
    seen: Vec<Value>,
}

impl Run {
    fn begin(from: &str, to: &str, words: &[&str]) -> Run {
        let mut command = Command::new(trunkline().command().get_program());
        command.args(["migrate", "--json", "--from", from, "--to", to]);
        if !words.contains(&"--watch") {
            command.args(["--watch", "0s"]);
        }
        let spawned = command.args(words).stdout(Stdio::piped()).spawn();
        let mut child = spawned.expect("the command starts");
        let output = child.stdout.take().expect("a pipe");
        let (sender, lines) = channel();
        let each = BufReader::new(output).lines().map_while(Result::ok);
        std::thread::spawn(move || each.for_each(|line| drop(sender.send(line))));
        Run {
            child,
            lines,
            seen: Vec::new(),
        }
    }

    /// The next event, or `None` at the end.
    #[track_caller]
    fn next(&mut self) -> Option<Value> {
        let line = match self.lines.recv_timeout(Duration::from_secs(90)) {
            Err(std::sync::mpsc::RecvTimeoutError::Timeout) => {
                panic!("silent after {:#?}", self.seen)
            }
            line => line.ok()?,
        };
        eprintln!("{line}");
        self.seen.push(serde_json::from_str(&line).expect("JSON"));
        self.seen.last().cloned()
    }

    #[track_caller]
    fn await_event(&mut self, name: &str) -> Value {
        loop {
            let event = self.next().unwrap_or_else(|| panic!("no {name}"));
            if event["event"] == name {
                return event;
            }
        }
    }

    fn signal(&self, name: &str) {
        let status = Command::new("kill")
            .args([name, &self.child.id().to_string()])
            .status();
        assert!(status.expect("kill runs").success());
    }

    /// Waits for the end, which must have this code.
    #[track_caller]
    fn end(mut self, code: i32) -> Events {
        while self.next().is_some() {}
        assert_eq!(self.child.wait().expect("it ends").code(), Some(code));
        Events(std::mem::take(&mut self.seen))
    }
}

impl Drop for Run {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

#[derive(Debug)]
struct Events(Vec<Value>);

impl Events {
    fn named(&self, name: &str) -> Vec<&Value> {
        self.0.iter().filter(|it| it["event"] == name).collect()
    }

    #[track_caller]
    fn assert_says(&self, name: &str, text: &str) {
        let has = |it: &&Value| it["text"].as_str().is_some_and(|it| it.contains(text));
        assert!(self.named(name).iter().any(has), "no {name} with {text:?}");
    }
}

/// Two single servers without accounts.
struct Pair {
    old: StoringServer,
    new: StoringServer,
}

impl Pair {
    /// Returns a client of the old side too.
    fn start() -> (Pair, ApiClient) {
        Pair::start_with(LATEST, "")
    }

    /// `lines` are for the new side's `jetstream` block.
    fn start_with(minor: u32, lines: &str) -> (Pair, ApiClient) {
        let old = StoringServer::start(nats(minor));
        let client = old.client();
        let new = StoringServer::start_with(trunkline(), lines);
        (Pair { old, new }, client)
    }

    fn begin(&self, words: &[&str]) -> Run {
        Run::begin(&self.old.server().url(), &self.new.server().url(), words)
    }

    /// A run that has caught up.
    fn follow(&self) -> Run {
        let mut run = self.begin(&[]);
        run.await_event("following");
        run
    }

    #[track_caller]
    fn cut_over(&self) -> Events {
        self.begin(&["--cut-over", "--ack-wait", "100ms"]).end(0)
    }
}

/// Publishes so many messages without waiting for each.
fn flood(client: &mut ApiClient, count: u64, subject: impl Fn(u64) -> String) {
    for number in 1..=count {
        if number % 2000 == 0 || number == count {
            assert!(client.store(&subject(number), b"flood")["error"].is_null())
        } else {
            client.send(&subject(number), "", &[], b"flood")
        }
    }
}
