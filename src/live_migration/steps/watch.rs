//! After the cut-over: switches the clients, and watches the old streams.
//!
//! An application that declares its stream on the old side removes the fence. The watch puts it
//! back, and names each message that has come meanwhile. It also passes on the acks that workers
//! still send to the old side, so that their messages do not come again.

use super::migration::{Interruption, Migration};
use super::old_side;
use super::origins::drained_origin;
use crate::client::{StoredMessage, StreamInfo};
use crate::copy::{MovedConsumer, configs};
use crate::failure::{Failure, Result};
use crate::report::counted;
use crate::tasks::{all, first};
use serde_json::json;
use std::cell::Cell;
use std::collections::BTreeMap;
use std::process::{Child, Command, Stdio};
use std::time::Duration;
use tokio::time::{Instant, sleep};
use trunkline_configuration::config::duration::GoDuration;
use trunkline_protocols::protocol::headers;

pub(super) struct Watched {
    original: StreamInfo,
    /// The last sequence that has moved, and the last one that was looked at.
    moved_seq: u64,
    seen_seq: u64,
    consumers: Vec<MovedConsumer>,
}

const LOOK_EVERY: Duration = Duration::from_millis(500);
const ACKS_EVERY: Duration = Duration::from_millis(50);
/// A server has made a message with one of these, and the new side makes its own.
const OF_SERVERS: [&str; 3] = ["Nats-Scheduler", "Nats-Marker-Reason", "Nats-Stream-Source"];

impl Watched {
    pub(super) fn new(
        original: StreamInfo,
        moved_seq: u64,
        consumers: Vec<MovedConsumer>,
    ) -> Watched {
        Watched {
            original,
            moved_seq,
            seen_seq: moved_seq,
            consumers,
        }
    }

    pub(super) fn of_earlier_run(original: StreamInfo) -> Watched {
        let noted = configs::fence_of(&original).and_then(|it| it.last_seq);
        let last = noted.unwrap_or(original.state.last_seq);
        Watched::new(original, last, Vec::new())
    }
}

/// Returns whether the switch has succeeded, and no message was left behind.
pub(super) async fn run(
    own: &Migration,
    mut streams: Vec<Watched>,
    interruption: &Interruption,
) -> Result<bool> {
    let switch = own.choices.switch.as_deref().map(begin_switch).transpose();
    let mut consumers: BTreeMap<_, _> = (streams.iter_mut())
        .map(|it| {
            (
                it.original.name().to_owned(),
                std::mem::take(&mut it.consumers),
            )
        })
        .collect();
    let text = format!(
        "Watching the old streams for {}",
        GoDuration(own.choices.watch)
    );
    own.report.tell("watching", text, json!({}));
    let (left_behind, is_switched, is_seen) = (Cell::new(0), Cell::new(false), Cell::new(true));
    let watch = async {
        let (mut switch, mut until) = (switch, Instant::now() + own.choices.watch);
        loop {
            if !matches!(switch, Ok(None)) {
                match switch_result(&mut switch) {
                    Some(Ok(())) => {
                        own.report
                            .tell("switched", "The switch has succeeded", json!({}))
                    }
                    Some(Err(failure)) => return Err(failure),
                    None => {}
                }
                until = Instant::now() + own.choices.watch;
            }
            let is_last = matches!(switch, Ok(None)) && Instant::now() >= until;
            is_switched.set(matches!(switch, Ok(None)));
            let looked = look(own, &mut streams, &left_behind).await;
            is_seen.set(looked.is_ok());
            if looked.is_err() {
                own.report.warn(
                    "the old side does not answer, which is right if the switch has stopped it",
                );
            }
            if is_last {
                return Ok(());
            }
            sleep(LOOK_EVERY.min(until - Instant::now()).max(ACKS_EVERY)).await;
        }
    };
    let watched = interruption
        .unless(first(watch, pass_acks_on(own, &mut consumers)))
        .await;
    if let Some(Err(failure)) = &watched {
        let text = format!("{failure}. The new side is open, so switch the clients by hand");
        own.report.tell("error", text, json!({}));
    }
    if !old_side::can_pause(&own.sides.old) && watched.is_some() && is_seen.get() {
        tell_of_late_work(own, &consumers).await;
    }
    let text = match left_behind.get() {
        0 if !is_switched.get() => "The streams have moved, but not the clients".to_owned(),
        0 if is_seen.get() => "The move is complete. The old streams stay fenced".to_owned(),
        0 => "The move is complete. No message reached the old side while it could be watched"
            .to_owned(),
        count => format!("{} reached only the old side", counted(count, "message")),
    };
    own.report
        .tell("done", text, json!({ "left_behind": left_behind.get() }));
    Ok(is_switched.get() && left_behind.get() == 0)
}

/// Refuses a command whose program is not there, while that still costs nothing.
pub(super) fn check_switch(command: &str) -> Result<()> {
    let program = command.split_whitespace().next().unwrap_or_default();
    let is_plain = program
        .chars()
        .all(|it| it.is_alphanumeric() || "./_-".contains(it));
    let mut shell = Command::new("sh");
    let test = r#"case $1 in */*) [ -x "$1" ] ;; *) command -v -- "$1" ;; esac"#;
    shell.args(["-c", test, "sh", if is_plain { program } else { "sh" }]);
    match shell.stdout(Stdio::null()).status() {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(Failure::lasting(format!(
            "--switch: {program:?} is missing, or not executable"
        ))),
        Err(error) => Err(Failure::from(error).at("--switch needs sh")),
    }
}

/// Its output goes to standard error, which scripts do not parse.
fn begin_switch(command: &str) -> Result<Child> {
    let mut shell = Command::new("sh");
    shell
        .args(["-c", command])
        .stdin(Stdio::null())
        .stdout(std::io::stderr());
    shell
        .spawn()
        .map_err(|error| Failure::from(error).at("The switch has not started: sh"))
}

/// `None` while it runs.
fn switch_result(switch: &mut Result<Option<Child>>) -> Option<Result<()>> {
    let status = match switch {
        Ok(child) => child.as_mut()?.try_wait().transpose()?,
        Err(failure) => return Some(Err(failure.clone())),
    };
    *switch = Ok(None);
    Some(match status {
        Ok(status) if status.success() => Ok(()),
        Ok(status) => Err(Failure::lasting(format!(
            "The switch has failed with {status}"
        ))),
        Err(error) => Err(error.into()),
    })
}

async fn look(own: &Migration, streams: &mut [Watched], left_behind: &Cell<u64>) -> Result<()> {
    let listed = own.sides.old.streams().await?.into_iter();
    let mut listed: BTreeMap<_, _> = listed.map(|it| (it.name().to_owned(), it)).collect();
    let each = streams.iter_mut().filter_map(|stream| {
        let original = listed.remove(stream.original.name())?;
        if configs::created(&original) != configs::created(&stream.original) {
            let before = original.state.first_seq.saturating_sub(1);
            (stream.moved_seq, stream.seen_seq) = (before, before);
        }
        stream.original = original;
        Some(stream.look(own, left_behind))
    });
    all(each).await.map(drop)
}

impl Watched {
    /// Puts the fence back, and names the messages that have come since the last look.
    async fn look(&mut self, own: &Migration, left_behind: &Cell<u64>) -> Result<()> {
        let (old, original) = (&own.sides.old, &self.original);
        let (name, config) = (original.name(), &original.config.known);
        let is_open = configs::takes_publishes(original);
        if is_open || configs::fence_of(original).is_some_and(|it| it.last_seq.is_none()) {
            old_side::fence(old, original, Some(self.moved_seq)).await?;
        }
        if is_open {
            own.report.tell_of(
                "note",
                name,
                "was declared again on the old side, and is fenced again",
            );
        }
        let last = original.state.last_seq;
        let is_drained = self.seen_seq < last && drained_origin(own, original).await.is_some();
        while self.seen_seq < last && (is_drained || !config.subjects.is_empty()) {
            let sequence = self.seen_seq + 1;
            let message = old.message(name, sequence, false).await?;
            self.seen_seq = sequence;
            let makes_messages = config.has_origins() || config.allow_msg_ttl;
            if is_drained || message.as_ref().map_or(!makes_messages, is_of_client) {
                left_behind.set(left_behind.get() + 1);
                let subject = message.map(|it| it.subject);
                let place = (subject.as_ref())
                    .map_or_else(|| "and is gone".to_owned(), |it| format!("on {it}"));
                let text =
                    format!("{name}: message {sequence} has reached only the old side, {place}");
                let fields = json!({ "stream": name, "seq": sequence, "subject": subject });
                own.report.tell("left_behind", text, fields);
            }
        }
        self.seen_seq = self.seen_seq.max(last);
        Ok(())
    }
}

fn is_of_client(message: &StoredMessage) -> bool {
    !OF_SERVERS
        .iter()
        .any(|name| headers::has(&message.hdrs, name))
}

/// It never ends.
async fn pass_acks_on<T>(own: &Migration, streams: &mut BTreeMap<String, Vec<MovedConsumer>>) -> T {
    loop {
        let has_pending = |all: &Vec<MovedConsumer>| all.iter().any(|it| !it.pending.is_empty());
        if streams.values().any(has_pending)
            && let Ok(connection) = own.sides.new.connection().await
        {
            let acks = own.acks.borrow();
            for (stream, consumer) in streams
                .iter_mut()
                .flat_map(|(name, all)| all.iter_mut().map(move |it| (name, it)))
            {
                let Some(seen) = acks.of(stream).and_then(|it| it.of(&consumer.name)) else {
                    continue;
                };
                for sequence in consumer.pending.extract_if(.., |it| seen.is_done(*it)) {
                    let subject = format!("$JS.ACK.{stream}.{}.1.{sequence}.1.0.0", consumer.name);
                    connection.publish(&subject, "", b"", b"+ACK");
                }
            }
        }
        sleep(ACKS_EVERY).await;
    }
}

/// Consumers that cannot be paused go on delivering on the old side.
async fn tell_of_late_work(own: &Migration, streams: &BTreeMap<String, Vec<MovedConsumer>>) {
    let each = streams.iter().filter(|(_, moved)| !moved.is_empty());
    let each = each.map(async |(stream, moved)| {
        for now in own.sides.old.consumers(stream).await? {
            let before = moved.iter().find(|it| it.name == now.name);
            let further = before.map_or(0, |it| {
                now.delivered.stream_seq.saturating_sub(it.delivered)
            });
            if further > 0 {
                tell_of_repeats(own, stream, &now.name, further);
            }
        }
        Ok(())
    });
    if let Err(failure) = all(each).await {
        own.report
            .warn(failure.at("it is not known how far the old consumers have gone on"));
    }
}

pub(super) fn tell_of_repeats(own: &Migration, stream: &str, consumer: &str, count: u64) {
    let messages = counted(count, "message");
    let text = format!("{stream}: up to {messages} may come twice to the consumer {consumer}");
    let fields = json!({ "stream": stream, "consumer": consumer, "messages": count });
    own.report.tell("repeats", text, fields);
}
