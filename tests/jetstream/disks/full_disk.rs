//! Streams on a small volume. These tests need root.

use super::tools::{PATIENCE, await_health, await_shrinking, bytes_on_disk, health, publish_many};
use crate::support::filter::assert_root;
use crate::support::jetstream::{ApiClient, StoringServer};
use crate::support::{Launch, wait_until};
use serde_json::Value;
use std::ffi::CString;
use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::ptr::null;
use std::time::Duration;

const QUEUE: &str = r#""subjects":["jobs"],"retention":"workqueue""#;
const NO_LIMIT: &str = "max_file_store: 1GB";

/// A server whose store is a volume of its own. Only this thread and its children see the volume,
/// which outlasts restarts of the server.
struct SmallVolume {
    server: StoringServer,
    path: CString,
}

impl SmallVolume {
    fn start(megabytes: u64, lines: &str) -> SmallVolume {
        let mut server = StoringServer::start_with(Launch::trunkline(1), lines);
        server.stop("INT");
        let path = CString::new(server.store().as_os_str().as_bytes()).expect("a path");
        let size = CString::new(format!("size={megabytes}m")).expect("a text");
        let tmpfs = c"tmpfs".as_ptr();
        let private = libc::MS_REC | libc::MS_PRIVATE;
        // SAFETY: the calls read texts that end with a zero, and outlive them.
        let is_mounted = unsafe {
            libc::unshare(libc::CLONE_NEWNS) == 0
                && libc::mount(null(), c"/".as_ptr(), null(), private, null()) == 0
                && libc::mount(tmpfs, path.as_ptr(), tmpfs, 0, size.as_ptr().cast()) == 0
        };
        assert!(is_mounted, "no volume: {}", io::Error::last_os_error());
        server.start_again();
        SmallVolume { server, path }
    }

    /// Another program takes all space that is left.
    fn fill_up(&self) {
        let mut file = File::create(self.server.store().join("filler")).expect("a file");
        while file.write_all(&[1; 4096]).is_ok() {}
    }
}

impl Drop for SmallVolume {
    fn drop(&mut self) {
        // SAFETY: the call reads a text that ends with a zero.
        unsafe { libc::umount2(self.path.as_ptr(), libc::MNT_DETACH) };
    }
}

/// Publishes until the stream refuses. Each message gets an answer. Returns how many are stored.
fn fill(client: &mut ApiClient, subject: &str, bytes: usize) -> u64 {
    let mut stored = 0;
    loop {
        let answers = publish_many(client, subject, (500_000 / bytes).min(2000), bytes);
        let errors = answers.iter().map(|answer| &answer["error"]);
        let rejected: Vec<&Value> = errors.filter(|error| !error.is_null()).collect();
        assert!(rejected.iter().all(|error| error["err_code"] == 10023));
        stored += (answers.len() - rejected.len()) as u64;
        if rejected.len() == answers.len() {
            return stored;
        }
    }
}

/// Fetches and acks all jobs. With `confirms`, the worker waits for each ack.
fn work(client: &mut ApiClient, count: u64, confirms: bool) {
    let mut left = usize::try_from(count).expect("few");
    while left > 0 {
        let jobs = client.fetch("Q", "worker", left.min(500), PATIENCE);
        let (last, others) = jobs.split_last().expect("jobs are left");
        for job in others {
            if confirms {
                client.ack(job, "+ACK")
            } else {
                client.send(&job.reply, "", &[], b"+ACK")
            }
        }
        client.ack(last, "+ACK");
        left -= jobs.len();
    }
}

fn with_queue(volume: &SmallVolume) -> ApiClient {
    let mut client = volume.server.client();
    client.add_stream("Q", QUEUE);
    client.add_consumer("Q", "worker", r#""ack_policy":"explicit""#);
    client
}

fn await_room(client: &mut ApiClient, subject: &str) {
    let is_stored = || client.store(subject, &[0; 100_000])["error"].is_null();
    assert!(wait_until(PATIENCE, is_stored));
}

#[test]
#[ignore = "needs root"]
fn expensive_the_default_limit_comes_before_the_end_of_the_disk() {
    assert_root();
    let mut volume = SmallVolume::start(12, "");
    let mut client = with_queue(&volume);
    let stored = fill(&mut client, "jobs", 128);
    let counted = client.state("Q")["bytes"].as_u64().expect("bytes");
    assert!(counted > 8_900_000, "three quarters of the disk: {counted}");
    await_shrinking(volume.server.store(), "Q", counted * 13 / 10);
    assert_eq!(health(volume.server.server())["status"], "ok");
    work(&mut client, stored, false);
    await_shrinking(volume.server.store(), "Q", 500_000);
    volume.server.restart("KILL");
    assert_eq!(volume.server.client().state("Q")["messages"], 0);
}

#[test]
#[ignore = "needs root"]
fn expensive_acks_free_a_disk_that_the_stream_has_filled() {
    assert_root();
    let mut volume = SmallVolume::start(8, NO_LIMIT);
    let mut client = with_queue(&volume);
    let stored = fill(&mut client, "jobs", 1000);
    assert!(stored > 6000, "{stored}");
    assert_ne!(health(volume.server.server())["status"], "ok");
    let stream = client.api("STREAM.CREATE.NEW", r#"{"name":"NEW"}"#);
    let consumer = client.try_consumer("Q", "new", r#""ack_policy":"explicit""#);
    for answer in [stream, consumer] {
        assert_eq!(answer["error"]["err_code"], 10023, "{answer}");
    }
    client.add_stream("MEMORY", r#""storage":"memory""#);
    assert_eq!(client.store("MEMORY", b"x")["seq"], 1);
    work(&mut client, stored, true);
    await_room(&mut client, "jobs");
    await_health(volume.server.server());
    volume.server.restart("KILL");
    assert_eq!(volume.server.client().state("Q")["messages"], 1);
}

/// Fills a stream halfway and the disk to its last byte. Then `free` removes the messages.
fn frees_a_disk_that_others_have_filled(free: impl FnOnce(&mut ApiClient)) {
    assert_root();
    let mut volume = SmallVolume::start(8, NO_LIMIT);
    let mut client = with_queue(&volume);
    publish_many(&mut client, "jobs", 3000, 1000);
    volume.fill_up();
    let is_full = || health(volume.server.server())["status"] != "ok";
    // Large messages soon use up the space that the segment has reserved.
    let mut answer = Value::Null;
    let has_filled = wait_until(PATIENCE, || {
        answer = client.store("jobs", &[0; 10_000]);
        is_full()
    });
    assert!(has_filled, "{answer}\n{}", volume.server.server().log());
    assert_eq!(client.store("jobs", b"x")["error"]["err_code"], 10023);
    free(&mut client);
    await_shrinking(volume.server.store(), "Q", 300_000);
    await_health(volume.server.server());
    volume.server.restart("KILL");
    let mut client = volume.server.client();
    assert_eq!(
        client.add_stream("NEW", r#""subjects":["new"]"#)["did_create"],
        true
    );
    await_room(&mut client, "new");
    let old = client.api("STREAM.INFO.Q", "");
    assert!(
        old["state"]["messages"] == 0 || old["error"]["code"] == 404,
        "{old}"
    );
}

#[test]
#[ignore = "needs root"]
fn a_disk_that_others_fill_between_two_writes_is_not_healthy() {
    assert_root();
    let volume = SmallVolume::start(8, NO_LIMIT);
    assert_eq!(with_queue(&volume).store("jobs", b"x")["seq"], 1);
    // The stream's last write comes a little after its answer.
    std::thread::sleep(Duration::from_millis(500));
    volume.fill_up();
    let is_full = || health(volume.server.server())["status"] != "ok";
    assert!(
        wait_until(PATIENCE, is_full),
        "{}",
        volume.server.server().log()
    );
}

#[test]
#[ignore = "needs root"]
fn a_start_on_a_full_disk_is_not_healthy() {
    assert_root();
    let mut volume = SmallVolume::start(8, NO_LIMIT);
    assert_eq!(with_queue(&volume).store("jobs", b"x")["seq"], 1);
    volume.server.stop("INT");
    volume.fill_up();
    volume.server.start_again();
    let is_full = || health(volume.server.server())["status"] != "ok";
    assert!(wait_until(Duration::from_secs(5), is_full));
}

#[test]
#[ignore = "needs root"]
fn a_program_that_keeps_writing_gets_only_parts_of_the_reserve() {
    assert_root();
    let volume = SmallVolume::start(8, NO_LIMIT);
    let mut client = with_queue(&volume);
    let mut log = File::create(volume.server.store().join("log")).expect("a file");
    // The reserve of this volume has 13 parts. Each round costs one, and checkpoints take some.
    for round in 0..6 {
        while log.write_all(&[1; 4096]).is_ok() {}
        let text = format!("{round}{}", "x".repeat(4000));
        let config = format!(
            r#"{{"name":"Q",{QUEUE},"metadata":{{"a":"{}"}}}}"#,
            text.repeat(4)
        );
        client.must("STREAM.UPDATE.Q", &config);
    }
}

#[test]
#[ignore = "needs root"]
fn expensive_acks_free_a_disk_that_others_have_filled() {
    frees_a_disk_that_others_have_filled(|client| {
        let count = client.state("Q")["messages"].as_u64().expect("a count");
        work(client, count, true);
    });
}

#[test]
#[ignore = "needs root"]
fn a_purge_frees_a_disk_that_others_have_filled() {
    frees_a_disk_that_others_have_filled(|client| drop(client.must("STREAM.PURGE.Q", "")));
}

#[test]
#[ignore = "needs root"]
fn expiry_frees_a_disk_that_others_have_filled() {
    frees_a_disk_that_others_have_filled(|client| {
        let age = Duration::from_millis(200).as_nanos();
        let config = format!(r#"{{"name":"Q",{QUEUE},"max_age":{age}}}"#);
        client.must("STREAM.UPDATE.Q", &config);
    });
}

#[test]
#[ignore = "needs root"]
fn a_deletion_frees_a_disk_that_others_have_filled() {
    frees_a_disk_that_others_have_filled(|client| drop(client.must("STREAM.DELETE.Q", "")));
}

#[test]
#[ignore = "needs root"]
fn space_that_others_free_is_used() {
    assert_root();
    let volume = SmallVolume::start(8, NO_LIMIT);
    let mut client = with_queue(&volume);
    volume.fill_up();
    fill(&mut client, "jobs", 10_000);
    fs::remove_file(volume.server.store().join("filler")).expect("a file");
    await_room(&mut client, "jobs");
    await_health(volume.server.server());
}

#[test]
fn files_follow_what_a_stream_holds() {
    let server = StoringServer::start(Launch::trunkline(1));
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"],"max_bytes":10000000"#);
    for _ in 0..6 {
        publish_many(&mut client, "s", 50, 100_000);
        let counted = client.state("S")["bytes"].as_u64().expect("bytes");
        await_shrinking(server.store(), "S", counted * 13 / 10);
    }
    assert!(bytes_on_disk(server.store(), "S") > 9_000_000);
    client.must("STREAM.PURGE.S", "");
    await_shrinking(server.store(), "S", 300_000);
}

/// Overwrites leave a part of each segment unused, and none of them half.
#[test]
fn expensive_a_bucket_that_takes_most_of_the_volume_can_be_overwritten() {
    const KEYS: u64 = 560;
    let volume = SmallVolume::start(40, "");
    let mut client = volume.server.client();
    client.add_stream("B", r#""subjects":["b.*"],"max_msgs_per_subject":1"#);
    let value = vec![b'v'; 50_000];
    let scattered =
        (0..2 * KEYS).map(|turn| (turn.wrapping_mul(0x9e37_79b9_7f4a_7c15) >> 32) % KEYS);
    for key in (0..KEYS).chain(scattered) {
        let is_stored = || client.store(&format!("b.{key}"), &value)["error"].is_null();
        assert!(wait_until(PATIENCE, is_stored), "key {key}");
    }
    assert_eq!(client.state("B")["messages"], KEYS);
}
