//! Tests an account with simulated clients and a disk, for behaviour that the dialogues with
//! nats-server do not cover.

mod bounds;
mod meanwhile;

use super::*;
use crate::api::ConsumerInfo;
use crate::capacity::Capacity;
use crate::config::ServerLimits;
use crate::interest::InterestChange;
use crate::json::UnknownFields;
use crate::stream::service::Services;
use crate::stream::{Outgoing, UnloadedStream};
use bytes::Bytes;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use trunkline_base::budget::cost;
use trunkline_base::subject::{Subject, matches};
use trunkline_log::FileError;
use trunkline_log::{
    Checkpoint, FileNumber, FileOpKind, LogOpener, OpenStep, OpenedLog, StreamDirectory,
};

/// A disk on which all file names and all written data survive a restart.
#[derive(Default)]
struct Disk {
    files: BTreeMap<FileNumber, Vec<u8>>,
    directory: Option<Arc<StreamDirectory>>,
    /// The offset at which the last write ended.
    end: usize,
}

/// The subjects that have a subscriber.
#[derive(Default)]
struct Clients(BTreeSet<String>);

struct World {
    account: JetStreamAccount,
    subscriptions: BTreeMap<InterestId, Box<str>>,
    alerts: String,
    clients: Clients,
    disk: Disk,
    /// If set, the disk executes no file operations.
    is_disk_idle: bool,
    /// If set, all file operations except reads fail.
    is_disk_full: bool,
    time: Moment,
}

impl Interest for Clients {
    fn exists(&mut self, subject: &[u8]) -> bool {
        self.0.contains(&*String::from_utf8_lossy(subject))
    }

    fn has_receiver(&mut self, subject: &[u8], _group: &[u8]) -> bool {
        self.exists(subject)
    }
}

impl Disk {
    fn work(&mut self, order: &FileOp) -> Bytes {
        self.directory = Some(Arc::clone(&order.directory));
        if matches!(order.kind, FileOpKind::List) {
            let files = self.files.iter();
            let files = files.map(|(number, file)| (*number, file.len() as u64));
            return FileNumber::encode_listing(&files.collect::<Vec<_>>());
        }
        let file = self.files.entry(order.file).or_default();
        match &order.kind {
            FileOpKind::Create => file.clear(),
            FileOpKind::Allocate { bytes } => file.resize((*bytes as usize).max(file.len()), 0),
            FileOpKind::Truncate { bytes } => file.truncate(*bytes as usize),
            FileOpKind::Write { offset, chunks } => {
                let start = *offset as usize;
                let content = chunks.concat();
                file.resize(file.len().max(start + content.len()), 0);
                file[start..start + content.len()].copy_from_slice(&content);
                self.end = start + content.len();
            }
            FileOpKind::Read { offset, bytes } => {
                let start = (*offset as usize).min(file.len());
                let end = (start + *bytes as usize).min(file.len());
                return Bytes::copy_from_slice(&file[start..end]);
            }
            FileOpKind::Remove => {
                self.files.remove(&order.file);
            }
            FileOpKind::Replace { source } => {
                let copy = self.files.remove(source).unwrap_or_default();
                self.files.insert(order.file, copy);
            }
            FileOpKind::RemoveStream | FileOpKind::QuarantineStream => {
                self.files.clear();
                self.directory = None;
            }
            FileOpKind::Sync
            | FileOpKind::Compress
            | FileOpKind::SyncDirectory
            | FileOpKind::Quarantine
            | FileOpKind::List => {}
            // Without index files, the entries are rebuilt from the segments.
            FileOpKind::WriteIndex { .. } | FileOpKind::ReadIndex { .. } => {}
        }
        Bytes::new()
    }

    /// Corrupts the checksum of the record at `offset` in the first file.
    fn damage_record(&mut self, offset: usize) {
        self.files.values_mut().next().expect("a file")[offset + 4] ^= 1;
    }

    /// Opens the log, as the server does at startup.
    fn open(&mut self) -> Option<(Arc<StreamDirectory>, OpenedLog)> {
        let directory = Arc::clone(self.directory.as_ref()?);
        let files = self.files.iter();
        let files = files.map(|(number, file)| (*number, file.len() as u64));
        let mut opening = LogOpener::new(Arc::clone(&directory), files.collect(), 1, 7);
        loop {
            let mut orders = Vec::new();
            opening.take_requests(&mut orders);
            for order in orders {
                let result = self.work(&order);
                opening.handle_completion(order.ticket, Ok(result));
            }
            if let OpenStep::Done(opened) = opening.step() {
                return Some((directory, *opened));
            }
        }
    }
}

impl JetStreamAccount {
    /// Registers both parts of a stream, as startup does.
    fn restore_as(
        &mut self,
        directory: &Arc<StreamDirectory>,
        restored: Restored,
        time: Moment,
    ) -> Result<ClaimStatus, &'static str> {
        let mut parts = distribute(
            vec![(Arc::clone(directory), restored)],
            super::StreamShards::ONE,
            |_| ShardId(0),
        );
        let mut claimed = ClaimStatus::Exclusive;
        for mut part in parts.remove(0) {
            // Startup distributes all streams at once, so they share one capacity.
            part.capacity = Arc::clone(&self.frontend_mut().capacity);
            if self.inherit(part, time)? == ClaimStatus::Shared {
                claimed = ClaimStatus::Shared;
            }
        }
        Ok(claimed)
    }

    fn restore(
        &mut self,
        directory: &Arc<StreamDirectory>,
        opened: OpenedLog,
        time: Moment,
    ) -> Result<ClaimStatus, &'static str> {
        self.restore_as(directory, Restored::Read(Box::new(opened)), time)
    }
}

/// Applies an account's subscription changes, and collects the errors that it logs.
fn poll<'a>(
    account: &'a mut JetStreamAccount,
    subscriptions: &mut BTreeMap<InterestId, Box<str>>,
    alerts: &mut String,
) -> PendingMessages<'a> {
    account.poll_outputs(|output| match output {
        Output::Interest(
            InterestChange::Add { id, pattern } | InterestChange::AddForDeliveries { id, pattern },
        ) => drop(subscriptions.insert(id, pattern)),
        Output::Interest(InterestChange::Remove { id }) => drop(subscriptions.remove(&id)),
        Output::Interest(_) => unreachable!("it is in no cluster"),
        Output::Alert(line) => alerts.push_str(&line),
        _ => {}
    })
}

impl World {
    fn new(limits: AccountLimits) -> World {
        World::on(Arc::default(), limits)
    }

    /// An account on a server with this capacity.
    fn on(capacity: Arc<Capacity>, limits: AccountLimits) -> World {
        let clients = ["$JS.EVENT.ADVISORY.STREAM.CREATED.S", "inbox"].map(str::to_owned);
        let mut world = World {
            account: account_on(capacity, limits, 1),
            subscriptions: BTreeMap::new(),
            alerts: String::new(),
            clients: Clients(clients.into()),
            disk: Disk::default(),
            is_disk_idle: false,
            is_disk_full: false,
            time: Moment {
                now: MonoTime::ZERO,
                wall: 1_800_000_000_000_000_000,
            },
        };
        world.heard();
        world
    }

    /// Crashes and restarts the server.
    fn restart(&mut self) {
        self.account = new_account(AccountLimits::default(), 2);
        self.subscriptions.clear();
        if let Some((directory, opened)) = self.disk.open() {
            let restored = self.account.restore(&directory, opened, self.time);
            restored.expect("the stream can be used");
        }
        let _ = self.messages_out();
    }

    /// Like `restart`, but without reading the stream's files.
    fn restart_unread(&mut self) {
        let (directory, opened) = self.disk.open().expect("a stream");
        let files = self.disk.files.iter();
        let files = files.map(|(number, file)| (*number, file.len() as u64));
        let checkpoint = Checkpoint::new(files.collect(), opened.log.state(), &opened.states);
        let resting = UnloadedStream::if_idle(&checkpoint.state, &opened.states, Services::NONE)
            .expect("nothing to do");
        self.account = new_account(AccountLimits::default(), 3);
        self.subscriptions.clear();
        let restored = self.account.restore_as(
            &directory,
            Restored::Unread(checkpoint, Box::new(resting)),
            self.time,
        );
        restored.expect("the stream can be used");
        let _ = self.messages_out();
    }

    fn messages_out(&mut self) -> PendingMessages<'_> {
        poll(&mut self.account, &mut self.subscriptions, &mut self.alerts)
    }

    fn send(&mut self, subject: &str, headers: &str, payload: &str) {
        let message = Publication {
            subject: Subject::new(subject.as_bytes()).expect("a subject"),
            reply: b"inbox",
            headers: headers.as_bytes(),
            payload: payload.as_bytes(),
        };
        for (id, pattern) in &self.subscriptions {
            if matches(pattern.as_bytes(), subject.as_bytes()) {
                self.account
                    .handle_message(*id, &message, self.time, &mut self.clients);
            }
        }
    }

    /// The messages that clients receive now, each as the subject that they see, reply subject,
    /// headers and payload.
    fn heard(&mut self) -> Vec<String> {
        let mut heard = Vec::new();
        loop {
            let messages = poll(&mut self.account, &mut self.subscriptions, &mut self.alerts);
            messages.drain(&mut |message: &Outgoing<'_>| {
                let shown = message.display_subject.unwrap_or(message.to);
                let parts = [shown, message.reply, message.headers, message.payload];
                let parts = parts.map(|part| String::from_utf8_lossy(part).trim().to_owned());
                heard.push(parts.join("|"));
                self.clients.exists(message.to)
            });
            let mut has_news = false;
            while !self.is_disk_idle
                && let Some((stream, order)) = self.account.poll_file_op()
            {
                let result = if self.is_disk_full && !matches!(order.kind, FileOpKind::Read { .. })
                {
                    Err(FileError::Full)
                } else {
                    Ok(self.disk.work(&order))
                };
                self.account
                    .handle_file_result(stream, order.ticket, result);
                has_news = true;
            }
            if self.account.poll_timeout() <= self.time.now {
                self.account.run(self.time, &mut self.clients);
            } else if !has_news {
                return heard;
            }
        }
    }

    fn ask(&mut self, subject: &str, payload: &str) -> Vec<String> {
        self.send(subject, "", payload);
        self.heard()
    }

    /// Sends an API request, and returns its response.
    fn answer(&mut self, subject: &str, body: &serde_json::Value) -> serde_json::Value {
        let answers = self.ask(&format!("$JS.API.{subject}"), &body.to_string());
        let answer = answers.iter().find_map(|one| one.strip_prefix("inbox|||"));
        serde_json::from_str(answer.expect("an answer")).expect("JSON")
    }

    /// Runs the remaining work, and asserts that it ends. [`World::heard`] would hang otherwise.
    fn expect_to_finish(&mut self) {
        for _ in 0..1000 {
            self.account.run(self.time, &mut self.clients);
        }
        assert!(
            self.account.poll_timeout() > self.time.now,
            "it still works"
        );
    }

    fn wait(&mut self, millis: u64) -> Vec<String> {
        self.time.now = self.time.now.after(Duration::from_millis(millis));
        self.time.wall += millis * 1_000_000;
        self.heard()
    }

    fn create_stream(&mut self, fields: &str) -> Vec<String> {
        let body = format!(r#"{{"name":"S","subjects":["a.>"]{fields}}}"#);
        self.ask("$JS.API.STREAM.CREATE.S", &body)
    }

    fn create_consumer(&mut self, fields: &str) {
        let config = format!(r#"{{"durable_name":"c","ack_policy":"explicit"{fields}}}"#);
        let body = format!(r#"{{"stream_name":"S","config":{config}}}"#);
        let answers = self.ask("$JS.API.CONSUMER.CREATE.S.c", &body);
        assert!(
            answers.iter().all(|answer| !answer.contains("error")),
            "{answers:?}"
        );
    }

    fn info(&mut self) -> String {
        self.ask("$JS.API.STREAM.INFO.S", "").concat()
    }
}

fn new_account(limits: AccountLimits, seed: u64) -> JetStreamAccount {
    account_on(Arc::default(), limits, seed)
}

fn account_on(capacity: Arc<Capacity>, limits: AccountLimits, seed: u64) -> JetStreamAccount {
    let server = Server {
        name: "S1".to_owned(),
        version: "1".to_owned(),
        domain: String::new(),
        ack_format: crate::consumer::AckFormat::default(),
        owners: Default::default(),
        unknown_fields: UnknownFields::Reject,
        is_strict: false,
        max_payload: 1 << 20,
        max_pending: 64 << 20,
        site: None,
        streaming: None,
        limits: ServerLimits::default(),
        capacity,
    };
    JetStreamAccount::new("A", Arc::new(server), limits, Location::SINGLE_SHARD, seed)
}

#[test]
fn an_acknowledgement_waits_for_the_disk() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.is_disk_idle = true;
    assert!(world.ask("a.1", "x").is_empty());
    assert!(world.wait(1000).is_empty());
    world.is_disk_idle = false;
    assert_eq!(world.heard(), [r#"inbox|||{"stream":"S","seq":1}"#]);
}

/// Message `1` is durable. Message `2` is waiting for the disk, which is full.
fn with_full_disk() -> World {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","allow_direct":true"#);
    world.ask("a.1", "1");
    world.is_disk_full = true;
    assert!(world.ask("a.2", "2").is_empty());
    world
}

#[test]
fn a_repeated_change_waits_for_a_full_disk() {
    let mut world = with_full_disk();
    let consumer = r#"{"stream_name":"S","config":{"durable_name":"c","ack_policy":"explicit"}}"#;
    for _ in 0..2 {
        let answers = world.ask("$JS.API.STREAM.PURGE.S", "");
        assert!(answers.is_empty(), "{answers:?}");
    }
    let rejection = world.ask("$JS.API.CONSUMER.CREATE.S.c", consumer);
    assert!(rejection.concat().contains("10023"), "{rejection:?}");
    assert!(world.info().contains(r#""messages":0,"#));
    assert!(world.ask("a.3", "3").concat().contains("10023"));
    world.is_disk_full = false;
    assert_eq!(world.wait(1000).len(), 3);
}

#[test]
fn a_full_disk_shows_durable_messages_only() {
    let mut world = with_full_disk();
    for subject in ["$JS.API.STREAM.MSG.GET.S", "$JS.API.DIRECT.GET.S"] {
        assert_eq!(world.ask(subject, r#"{"seq":1}"#).len(), 1);
        assert!(world.ask(subject, r#"{"seq":2}"#).is_empty());
    }
}

#[test]
fn the_end_of_a_batch_follows_its_messages_on_a_full_disk() {
    let mut world = with_full_disk();
    let mut heard = world.ask("$JS.API.DIRECT.GET.S", r#"{"seq":1,"batch":9}"#);
    world.is_disk_full = false;
    heard.extend(world.wait(1000));
    let end = heard.iter().position(|one| one.contains("204 EOB"));
    assert_eq!((end, heard.len()), (Some(3), 4), "{heard:?}");
}

#[test]
fn damage_is_shown_in_the_state() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.ask("a.1", "first");
    let second = world.disk.end;
    world.ask("a.1", "second");
    world.ask("a.1", "third");
    assert!(!world.info().contains("lost"));
    world.disk.damage_record(second);
    world.restart();
    let info = world.info();
    assert!(info.contains(r#""lost":{"msgs":[2],"bytes":43}"#), "{info}");
}

#[test]
fn a_scrub_finds_damage_in_a_stream_that_no_client_reads() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    let offsets = ["first", "second", "third"].map(|payload| {
        let offset = world.disk.end;
        world.ask("a.1", payload);
        offset
    });
    // The cache is empty after these rounds.
    for _ in 0..5 {
        world.wait(10_000);
    }

    for (hours, offset, lost) in [(1, offsets[0], "[1]"), (6, offsets[2], "[1,3]")] {
        world.disk.damage_record(offset);
        world.wait(hours * 3_600_000);
        for _ in 0..20 {
            world.wait(10_000);
        }
        let info = world.info();
        assert!(
            info.contains(&format!(r#""lost":{{"msgs":{lost}"#)),
            "{info}"
        );
        let in_five_hours = world.time.now.after(Duration::from_secs(5 * 3600));
        assert!(
            world.account.poll_timeout() > in_five_hours,
            "the host sleeps"
        );
    }
}

#[test]
fn damage_costs_no_valid_message_where_new_ones_are_discarded() {
    let mut world = World::new(AccountLimits::default());
    let limits = |max: u32| format!(r#","discard":"new","max_msgs":{max}"#);
    world.create_stream(&limits(2));
    world.ask("a.1", "first");
    world.ask("a.1", "second");
    let removal = world.disk.end;
    world.ask(
        "$JS.API.STREAM.MSG.DELETE.S",
        r#"{"seq":2,"no_erase":true}"#,
    );
    world.ask("a.1", "third");
    // A single flipped bit would be corrected.
    world.disk.damage_record(removal);
    world.disk.damage_record(removal + 1);
    world.restart();
    assert!(world.info().contains(r#""messages":3,"#));
    // An update does not remove any messages either.
    let body = format!(r#"{{"name":"S","subjects":["a.>"]{}}}"#, limits(1));
    let updated = world.ask("$JS.API.STREAM.UPDATE.S", &body).concat();
    assert!(updated.contains(r#""messages":3,"#), "{updated}");
}

#[test]
fn a_restart_forgets_nothing() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer("");
    world.send("a.1", "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n", "x");
    assert_eq!(world.heard().len(), 1);
    world.ask("a.2", "y");
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "2");
    let ack = delivered[0]
        .split('|')
        .nth(1)
        .expect("an ack subject")
        .to_owned();
    assert_eq!(world.ask(&ack, ""), ["inbox|||"], "the ack is durable");
    world.restart();
    // This message arrives before the stream has reread its ids.
    world.send("a.1", "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n", "x");
    let first = r#"inbox|||{"stream":"S","seq":1,"duplicate": true}"#;
    assert_eq!(world.heard(), [first]);
    assert!(world.info().contains(r#""messages":2,"#));
    let consumer = world.ask("$JS.API.CONSUMER.INFO.S.c", "").concat();
    assert!(consumer.contains(r#""num_ack_pending":1,"#), "{consumer}");
    assert!(consumer.contains(r#""num_pending":0,"#), "{consumer}");
}

#[test]
fn no_client_brings_a_stream_to_the_end_of_its_sequences() {
    let mut world = World::new(AccountLimits::default());
    let rejection = world.create_stream(r#","first_seq":9223372036854775808"#);
    assert!(
        rejection[0].contains("first sequence above"),
        "{rejection:?}"
    );
    world.create_stream(r#","first_seq":9223372036854775807"#);
    for sequence in ["9223372036854775807", "9223372036854775808"] {
        world.ask("$JS.API.STREAM.PURGE.S", r#"{"seq":18446744073709551615}"#);
        let answer = world.ask("a.1", "");
        assert!(answer[0].contains(sequence), "{answer:?}");
        world.restart();
    }
}

#[test]
fn a_deletion_swallows_no_acknowledgement() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.is_disk_idle = true;
    world.send("a.1", "", "x");
    assert!(world.ask("$JS.API.STREAM.DELETE.S", "").is_empty());
    world.is_disk_idle = false;
    let heard = world.heard();
    assert_eq!(heard[0], r#"inbox|||{"stream":"S","seq":1}"#);
    assert!(heard[1].contains(r#""success":true"#), "{heard:?}");
}

/// An idle stream is reported without reading its files, and loads when a client needs it.
#[test]
fn a_resting_stream_wakes_when_it_is_used() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer("");
    world.send("a.1", "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n", "x");
    world.heard();
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "");
    let ack = delivered[0].split('|').nth(1).expect("an ack subject");
    assert_eq!(world.ask(ack, ""), ["inbox|||"]);
    let before = (
        world.ask("$JS.API.STREAM.LIST", ""),
        world.ask("$JS.API.INFO", ""),
    );
    let consumers = world.account.consumers_after("S", "", 9, world.time);

    world.restart_unread();
    assert!(!world.account.is_restoring());
    let after = (
        world.ask("$JS.API.STREAM.LIST", ""),
        world.ask("$JS.API.INFO", ""),
    );
    assert_eq!(after.0, before.0);
    let usage = |info: &[String]| info[0].split("\"limits\"").next().map(str::to_owned);
    assert_eq!(usage(&after.1), usage(&before.1));
    let resting = world.account.consumers_after("S", "", 9, world.time);
    let numbers = |infos: &[ConsumerInfo]| {
        let pending = |info: &ConsumerInfo| (info.num_pending, info.num_ack_pending);
        infos.iter().map(pending).collect::<Vec<_>>()
    };
    assert_eq!(numbers(&resting), numbers(&consumers));
    assert_eq!(world.account.streams_after("").count(), 1);

    // The first message arrives while the files are being read, and is a duplicate.
    world.send("a.1", "NATS/1.0\r\nNats-Msg-Id: one\r\n\r\n", "x");
    world.send("a.2", "", "y");
    let acks = world.heard();
    assert_eq!(
        acks[0],
        r#"inbox|||{"stream":"S","seq":1,"duplicate": true}"#
    );
    assert_eq!(acks[1], r#"inbox|||{"stream":"S","seq":2}"#);
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "");
    assert!(delivered[0].starts_with("a.2|"), "{delivered:?}");
    assert!(world.info().contains(r#""messages":2,"#));
}

#[test]
fn a_stream_rests_if_its_state_says_how_far_consumers_are_behind() {
    let begin = |fields: &str| {
        let mut world = World::new(AccountLimits::default());
        world.create_stream("");
        world.create_consumer(fields);
        for subject in ["a.1", "a.2", "a.1", "a.2"] {
            world.ask(subject, "x");
        }
        world.ask("$JS.API.STREAM.MSG.DELETE.S", r#"{"seq":1}"#);
        world.wait(1000);
        world
    };
    let mut world = begin("");
    let before = world.account.consumers_after("S", "", 9, world.time);
    world.restart_unread();
    let resting = world.account.consumers_after("S", "", 9, world.time);
    assert_eq!((before[0].num_pending, resting[0].num_pending), (3, 3));
    assert_eq!(world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "3").len(), 3);

    let mut with_hole = begin("");
    with_hole.ask("$JS.API.STREAM.MSG.DELETE.S", r#"{"seq":3}"#);
    let with_filter = begin(r#","filter_subject":"a.1""#);
    // Only a running stream can report its lost work.
    let mut with_loss = begin("");
    with_loss.ask(
        "$JS.API.STREAM.UPDATE.S",
        r#"{"name":"S","subjects":["a.>"],"max_msgs":2}"#,
    );
    with_loss.wait(1000);
    // The first stream is now waiting for acks.
    world.wait(1000);
    world.wait(1000);
    for mut world in [world, with_hole, with_filter, with_loss] {
        let (_, opened) = world.disk.open().expect("a stream");
        assert!(
            UnloadedStream::if_idle(&opened.log.state(), &opened.states, Services::NONE).is_none()
        );
    }
}

/// Clients recreate such a consumer with a different start position.
#[test]
fn a_restart_ends_consumers_in_memory() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.create_consumer(r#","mem_storage":true"#);
    world.ask("a.1", "x");
    let delivered = world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "");
    assert!(delivered[0].starts_with("a.1|"), "{delivered:?}");
    world.wait(1000);
    world.restart();
    let info = world.ask("$JS.API.CONSUMER.INFO.S.c", "").concat();
    assert!(info.contains("consumer not found"), "{info}");
    world.create_consumer(r#","mem_storage":true,"deliver_policy":"new""#);
}

/// Some messages never expire, others leave a marker, and a schedule continues. All of their
/// deadlines pass while the server is down.
#[test]
fn messages_keep_their_times_over_a_restart() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(
        r#","max_age":10000000000,"duplicate_window":1000000000,
        "subject_delete_marker_ttl":5000000000,"allow_msg_schedules":true"#,
    );
    let endless = "NATS/1.0\r\nNats-TTL: never\r\n";
    world.send("a.endless", &format!("{endless}\r\n"), "x");
    world.send("a.old", "", "x");
    let schedule = "Nats-Schedule: @every 4s\r\nNats-Schedule-Target: a.copy\r\n\r\n";
    world.send("a.schedule", &format!("{endless}{schedule}"), "x");
    let ask_subjects = |world: &mut World| {
        let info = world.ask("$JS.API.STREAM.INFO.S", r#"{"subjects_filter":">"}"#);
        let info = info.concat();
        let start = info.find(r#""subjects":{"#).expect("subjects");
        let subjects = info[start..].split_once('}').expect("their end").0;
        subjects.to_owned()
    };
    world.wait(5000);
    let all = r#""subjects":{"a.copy":1,"a.endless":1,"a.old":1,"a.schedule":1"#;
    assert_eq!(ask_subjects(&mut world), all);
    world.time.now = world.time.now.after(Duration::from_secs(11));
    world.time.wall += 11_000_000_000;
    world.restart();
    world.heard();
    // The copy has left a marker, and the schedule has made up for all missed times at once.
    let all = r#""subjects":{"a.copy":2,"a.endless":1,"a.old":1,"a.schedule":1"#;
    assert_eq!(ask_subjects(&mut world), all);
    let last = r#"{"last_by_subj":"a.old"}"#;
    let marker = world.ask("$JS.API.STREAM.MSG.GET.S", last).concat();
    assert!(
        marker.contains(r#""hdrs":"#) && !marker.contains(r#""data":"#),
        "{marker}"
    );
}

/// A crash between commit batches leaves either all messages of an atomic batch or none.
#[test]
fn a_batch_is_stored_in_one_commit_batch() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","allow_atomic":true"#);
    let headers = |number: u32, end: &str| {
        format!("NATS/1.0\r\nNats-Batch-Id: b\r\nNats-Batch-Sequence: {number}\r\n{end}\r\n")
    };
    for number in 1..100 {
        world.send("a.1", &headers(number, ""), "x");
    }
    assert_eq!(world.heard().len(), 99);
    world.restart();
    assert!(
        world.info().contains(r#""messages":0,"#),
        "it was not complete"
    );
    for number in 1..100 {
        world.send("a.1", &headers(number, ""), "x");
    }
    world.heard();
    world.is_disk_idle = true;
    world.send("a.1", &headers(100, "Nats-Batch-Commit: 1\r\n"), "x");
    assert!(world.heard().is_empty(), "the batch is not durable yet");
    let mut writes = 0;
    while let Some((stream, order)) = world.account.poll_file_op() {
        writes += u32::from(matches!(order.kind, FileOpKind::Write { .. }));
        let result = world.disk.work(&order);
        world
            .account
            .handle_file_result(stream, order.ticket, Ok(result));
    }
    assert_eq!(writes, 1);
    let ack = r#"inbox|||{"stream":"S","seq":100,"batch":"b","count":100}"#;
    assert_eq!(world.heard(), [ack]);
}

#[test]
fn a_deletion_is_answered_when_no_restart_brings_the_stream_back() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.ask("a.1", "x");
    world.is_disk_idle = true;
    assert!(world.ask("$JS.API.STREAM.DELETE.S", "").is_empty());
    assert_eq!(
        world.ask("a.1", "x").len(),
        0,
        "it has no subscription any more"
    );
    world.is_disk_idle = false;
    assert!(world.heard().concat().contains(r#""success":true"#));
    assert!(world.disk.directory.is_none() && world.disk.files.is_empty());
    world.restart();
    assert!(world.info().contains("stream not found"));
}

#[test]
fn what_reaches_no_client_is_delivered_again() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream(r#","storage":"memory""#);
    world.create_consumer(r#","deliver_subject":"to""#);
    assert_eq!(world.ask("a.1", "x").len(), 1, "the acknowledgement");
    world.clients.0.insert("to".to_owned());
    world
        .account
        .recheck_push_interest(&[trunkline_base::fnv::fnv_1a_64(b"other")]);
    assert!(
        world.heard().is_empty(),
        "it looks only for its own subject"
    );
    let to = [trunkline_base::fnv::fnv_1a_64(b"to")];
    world.account.recheck_push_interest(&to);
    // The client unsubscribes before the message is sent.
    world.account.run(world.time, &mut world.clients);
    world.clients.0.remove("to");
    assert_eq!(world.heard().len(), 1);
    world.clients.0.insert("to".to_owned());
    world.account.recheck_push_interest(&to);
    let heard = world.heard();
    assert!(heard[0].starts_with("a.1|$JS.ACK.S.c."), "{heard:?}");
}

#[test]
fn full_accounts_take_no_messages() {
    let limits = AccountLimits {
        max_memory: 40,
        ..AccountLimits::default()
    };
    let mut world = World::new(limits);
    world.create_stream(r#","storage":"memory""#);
    // Each message counts 16 bytes, plus its subject and its payload.
    assert!(world.ask("a.1", "x").concat().ends_with(r#""seq":1}"#));
    assert!(world.ask("a.1", "x").concat().ends_with(r#""seq":2}"#));
    let rejection = world.ask("a.1", "x").concat();
    assert!(
        rejection.contains("resource limits exceeded for account"),
        "{rejection}"
    );
    world.ask("$JS.API.STREAM.PURGE.S", "");
    assert!(world.ask("a.1", "x").concat().ends_with(r#""seq":3}"#));
    let info = world.ask("$JS.API.INFO", "").concat();
    assert!(info.contains(r#""memory":20,"#), "{info}");
    assert!(info.contains(r#""total":2,"errors":0"#), "{info}");
}

#[test]
fn accounts_share_the_capacity_of_the_server() {
    let capacity = Arc::new(Capacity::new(60, 100));
    let memory = r#","storage":"memory""#;
    let mut worlds = [1, 2].map(|_| {
        let mut world = World::on(Arc::clone(&capacity), AccountLimits::default());
        world.create_stream(memory);
        world
    });
    // Each message counts 16 bytes, plus its subject and its payload, so three fit.
    let is_stored = |answers: Vec<String>| !answers.concat().contains("error");
    let full = r#""err_code":10023"#;
    let [one, other] = &mut worlds;
    assert!(is_stored(one.ask("a.1", "x")));
    assert!(is_stored(other.ask("a.1", "x")));
    assert!(is_stored(other.ask("a.1", "x")));
    for world in [&mut *one, &mut *other] {
        assert!(world.ask("a.1", "x").concat().contains(full));
    }
    one.ask("$JS.API.STREAM.PURGE.S", "");
    assert!(is_stored(other.ask("a.1", "x")));
    // Reservations are counted separately.
    let reserve = |world: &mut World, name: &str, bytes: u64| {
        let subject = format!("$JS.API.STREAM.CREATE.{name}");
        let body = format!(r#"{{"name":"{name}","max_bytes":{bytes}}}"#);
        world.ask(&subject, &body).concat()
    };
    assert!(!reserve(one, "R", 60).contains("error"));
    assert!(reserve(other, "R", 41).contains(r#""err_code":10047"#));
    assert!(!reserve(other, "R", 40).contains("error"));
    one.ask("$JS.API.STREAM.DELETE.R", "");
    assert!(!reserve(other, "Q", 60).contains("error"));
}

#[test]
fn lists_have_a_limit_in_bytes() {
    let mut world = World::new(AccountLimits::default());
    let text = "x".repeat(100_000);
    for number in 0..12 {
        let subject = format!("$JS.API.STREAM.CREATE.S{number:02}");
        let body = format!(
            r#"{{"name":"S{number:02}","storage":"memory","metadata":{{"text":"{text}"}}}}"#
        );
        let answer = world.ask(&subject, &body).concat();
        assert!(!answer.contains("error"), "{answer}");
    }
    let mut names = |offset: usize| {
        let request = format!(r#"{{"offset":{offset}}}"#);
        let answer = world.ask("$JS.API.STREAM.LIST", &request).concat();
        assert!(answer.contains(r#""total":12,"#), "{}", &answer[..200]);
        answer.matches(r#""config":{"name":"S"#).count()
    };
    assert_eq!([names(0), names(10), names(12)], [10, 2, 0]);
}

#[test]
fn only_advisories_with_a_subscriber_are_sent() {
    let mut world = World::new(AccountLimits::default());
    let heard = world.create_stream("");
    let advisories = heard.iter().filter(|heard| heard.starts_with("$JS.EVENT."));
    assert_eq!(advisories.count(), 1, "{heard:?}");
    assert_eq!(world.ask("$JS.API.STREAM.DELETE.S", "").len(), 1);
}

#[test]
fn requests_are_reported_with_their_answers() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.clients.0.insert("$JS.EVENT.ADVISORY.API".to_owned());
    let headers = concat!(
        "NATS/1.0\r\n",
        r#"Nats-Request-Info: {"acc":"B","rtt":5}"#,
        "\r\n\r\n"
    );
    world.is_disk_idle = true;
    world.send("a.1", "", "x");
    world.send("$JS.API.STREAM.INFO.S", headers, "{}");
    assert!(world.heard().is_empty(), "the answer rests on the message");
    world.is_disk_idle = false;
    let heard = world.heard();
    let [_, answer, report] = &heard[..] else {
        panic!("{heard:?}");
    };
    let answer = answer.strip_prefix("inbox|||").expect("an answer");
    assert!(answer.contains(r#""messages":1,"#), "{answer}");
    let client = r#""client":{"acc":"B","svc":"A","rtt":5,"server":"S1"}"#;
    let text = serde_json::to_string(answer).expect("JSON");
    let report = report.strip_prefix("$JS.EVENT.ADVISORY.API|||");
    let expected = format!(
        r#""server":"S1",{client},"subject":"$JS.API.STREAM.INFO.S","request":"{{}}","response":{text}}}"#
    );
    assert!(report.expect("a report").ends_with(&expected), "{report:?}");
    // Message gets are not audited, and nothing is without a subscriber.
    assert_eq!(
        world.ask("$JS.API.STREAM.MSG.GET.S", r#"{"seq":1}"#).len(),
        1
    );
    world.clients.0.remove("$JS.EVENT.ADVISORY.API");
    assert_eq!(world.ask("$JS.API.INFO", "").len(), 1);
}

#[test]
fn reports_that_wait_have_a_limit() {
    let mut world = World::new(AccountLimits::default());
    world.create_stream("");
    world.clients.0.insert("$JS.EVENT.ADVISORY.API".to_owned());
    world.is_disk_idle = true;
    world.send("a.1", "", "x");
    // 33 of these requests fit in the 8 MiB limit.
    let body = format!("{{{}}}", " ".repeat(250_000));
    for _ in 0..35 {
        world.send("$JS.API.STREAM.INFO.S", "", &body);
    }
    world.is_disk_idle = false;
    let heard = world.heard();
    let reports = heard.iter().filter(|heard| heard.starts_with("$JS.EVENT."));
    assert_eq!((heard.len(), reports.count()), (1 + 35 + 33, 33));
    assert_eq!(
        world.ask("$JS.API.STREAM.INFO.S", "").len(),
        2,
        "there is room again"
    );
}

/// An account with a 4 MB stream, on a server with this capacity.
fn with_large_stream(capacity: &Arc<Capacity>, mut after_each: impl FnMut()) -> World {
    let mut world = World::on(Arc::clone(capacity), AccountLimits::default());
    world.create_stream(r#","allow_direct":true"#);
    for number in 1..=400 {
        world.ask("a.1", &format!("{number:010000}"));
        after_each();
    }
    world
}

fn with_cache(bytes_max: u64) -> Arc<Capacity> {
    let capacity = Arc::new(Capacity::default());
    capacity.cache.set_max(bytes_max);
    capacity
}

#[test]
fn accounts_share_one_cache_with_a_limit() {
    const MAX: u64 = 3 << 20;
    let capacity = with_cache(MAX);
    let keeps_limit = || assert!(capacity.cache.used() <= MAX);
    let mut first = with_large_stream(&capacity, keeps_limit);
    let held = |world: &World| world.account.totals().cache_bytes;
    assert!(held(&first) > MAX * 3 / 4, "one account uses nearly all");
    let mut second = with_large_stream(&capacity, keeps_limit);
    assert_eq!(held(&first) + held(&second), capacity.cache.used());
    // Both keep publishing, and get about the same share.
    for _ in 0..400 {
        for world in [&mut first, &mut second] {
            world.ask("a.1", &"x".repeat(10_000));
            keeps_limit();
        }
    }
    assert!(held(&first).min(held(&second)) > MAX / 4);
    first.ask("$JS.API.STREAM.DELETE.S", "");
    assert_eq!(held(&second), capacity.cache.used());
}

#[test]
fn an_idle_account_gives_its_cache_back() {
    let capacity = with_cache(u64::MAX);
    let mut world = with_large_stream(&capacity, || {});
    assert!(capacity.cache.used() > 4_000_000);
    // A client keeps using one message.
    for _ in 0..3 {
        world.ask("$JS.API.DIRECT.GET.S", r#"{"seq":1}"#);
        world.wait(10_000);
    }
    assert!((10_000..300_000).contains(&capacity.cache.used()));
    assert_eq!(world.account.totals().cache_hits, 3);
    world.wait(10_000);
    assert_eq!(capacity.cache.used(), 0);
    let first_scrub_at = MonoTime::ZERO.after(Duration::from_secs(3600));
    assert_eq!(world.account.poll_timeout(), first_scrub_at);
    let answer = world.ask("$JS.API.DIRECT.GET.S", r#"{"seq":400}"#);
    assert!(answer.concat().ends_with("0400"));
    assert_eq!(world.account.totals().cache_hits, 3, "it was read");
}

#[test]
fn readers_get_their_messages_without_any_cache() {
    let capacity = with_cache(0);
    let mut world = with_large_stream(&capacity, || assert_eq!(capacity.cache.used(), 0));
    // More requests are waiting than one slice handles.
    for sequence in 1..=20 {
        let body = format!(r#"{{"seq":{}}}"#, sequence * 20);
        world.send("$JS.API.DIRECT.GET.S", "", &body);
    }
    assert_eq!(world.heard().len(), 20);
    world.create_consumer("");
    assert_eq!(world.ask("$JS.API.CONSUMER.MSG.NEXT.S.c", "400").len(), 400);
    // The consumer's progress is recorded, and then written.
    world.wait(1000);
    world.wait(1000);
    assert_eq!(capacity.cache.used(), 0);
}

#[test]
fn what_is_not_durable_stays_in_a_full_cache() {
    let capacity = with_cache(0);
    let mut world = World::on(Arc::clone(&capacity), AccountLimits::default());
    world.create_stream("");
    world.is_disk_idle = true;
    for _ in 0..100 {
        assert!(world.ask("a.1", &"x".repeat(10_000)).is_empty());
    }
    world.wait(10_000);
    assert!(capacity.cache.used() > 1_000_000);
    world.is_disk_idle = false;
    assert_eq!(world.heard().len(), 100);
    assert_eq!(capacity.cache.used(), 0);
}
