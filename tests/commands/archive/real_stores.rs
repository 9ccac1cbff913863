//! The drill on real S3 servers, and a locked bucket whose server is stolen.

use super::disasters::all_disks_are_lost;
use super::{Archive, KEY, await_point, content};
use crate::support::cluster::{eventually, require};
use crate::support::{ClosedPort, Folder, Launch};
use std::fs;
use std::process::{Child, Command, Output, Stdio};
use std::time::Duration;

const SCRIPT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/scripts/ci/s3-server");
/// Garage takes only logins of this form.
const LOGIN: &str = "GK0123456789abcdef01234567";
const PASSWORD: &str = "0123456789abcdef0123456789abcdef0123456789abcdef0123456789abcdef";

struct RealServer {
    process: Child,
    port: ClosedPort,
    folder: Folder,
}

impl Drop for RealServer {
    fn drop(&mut self) {
        let _ = self.process.kill().and_then(|()| self.process.wait());
    }
}

impl RealServer {
    fn start(name: &str) -> RealServer {
        let port = ClosedPort::reserve();
        let folder = Folder::create().expect("a folder");
        let mut command = Command::new(SCRIPT);
        command
            .arg(name)
            .arg(folder.path())
            .arg(port.address().port().to_string())
            .env("AWS_ACCESS_KEY_ID", LOGIN)
            .env("AWS_SECRET_ACCESS_KEY", PASSWORD)
            .stdin(Stdio::null());
        let own = RealServer {
            process: command.spawn().expect("the script runs"),
            port,
            folder,
        };
        let archive = own.archive(LOGIN, PASSWORD, "");
        eventually("the bucket", || {
            let (code, text) = archive.try_run("doctor");
            require(code == 0, text)
        });
        own
    }

    fn archive(&self, login: &str, password: &str, lines: &str) -> Archive {
        let mut archive = Archive::at(self.port.address(), &format!("{KEY}\n{lines}"));
        archive.launch = Launch::trunkline(2).prelude(&format!(
            "export AWS_ACCESS_KEY_ID={login} AWS_SECRET_ACCESS_KEY={password}"
        ));
        archive
    }

    /// Runs MinIO's client, which knows this server as `s3`.
    fn try_mc(&self, login: &str, words: &str) -> Output {
        let url = format!("http://{login}:{PASSWORD}@{}", self.port.address());
        let mut command = Command::new(SCRIPT);
        command.arg("mc").args(words.split(' '));
        command
            .env("MC_HOST_s3", url)
            .env("MC_CONFIG_DIR", self.folder.path().join("mc"));
        command
            .current_dir(self.folder.path())
            .output()
            .expect("the script runs")
    }

    fn mc(&self, login: &str, words: &str) {
        let output = self.try_mc(login, words);
        assert!(output.status.success(), "{words}: {output:?}");
    }

    /// Makes a user with the policy that stands at this place among those of the guide.
    fn add_user(&self, name: &str, place: usize) {
        let guide = include_str!("../../../docs/operating/backups.md");
        let block = guide.split("```json\n").nth(place + 1).expect("a policy");
        let policy = block.split("```").next().expect("a policy");
        fs::write(self.folder.path().join("policy.json"), policy).expect("a file");
        self.mc(LOGIN, &format!("admin user add s3 {name} {PASSWORD}"));
        self.mc(LOGIN, &format!("admin policy create s3 {name} policy.json"));
        self.mc(
            LOGIN,
            &format!("admin policy attach s3 {name} --user {name}"),
        );
    }
}

fn with_real_server(name: &str) {
    let server = RealServer::start(name);
    all_disks_are_lost(&server.archive(LOGIN, PASSWORD, ""));
    let wrong = server.archive(LOGIN, "wrong", "");
    wrong.expect("archive list", 2, "check the credentials");
}

#[test]
fn all_disks_are_lost_with_real_s3_of_seaweedfs() {
    with_real_server("seaweedfs");
}

#[test]
fn all_disks_are_lost_with_real_s3_of_rclone() {
    with_real_server("rclone");
}

#[test]
fn all_disks_are_lost_with_real_s3_of_garage() {
    with_real_server("garage");
}

/// This bucket is locked.
#[test]
fn all_disks_are_lost_with_real_s3_of_minio() {
    with_real_server("minio");
}

#[test]
fn a_stolen_server_destroys_nothing_with_real_s3_of_minio() {
    let store = RealServer::start("minio");
    store.add_user("server", 0);
    store.add_user("restorer", 1);
    let encrypted = r#"server_side_encryption: "aws:kms", kms_key_id: archive"#;
    let mut server = store.archive("server", PASSWORD, encrypted).server();
    let mut client = server.client();
    client.add_stream("S", r#""subjects":["s"]"#);
    for payload in [&vec![b'x'; 1 << 20][..], b"two", b"three"] {
        client.store("s", payload);
        await_point(&mut client, "S");
    }
    let whole = content(&mut client, "S");
    server.stop("TERM");
    let stat = store
        .try_mc(LOGIN, "stat --recursive s3/backups/nats")
        .stdout;
    assert!(String::from_utf8_lossy(&stat).contains("SSE-KMS"));
    // The bucket may give its times in seconds.
    std::thread::sleep(Duration::from_secs(1));
    let before = format!("--bucket-at {}", jiff::Timestamp::now());
    std::thread::sleep(Duration::from_secs(1));

    // The thief erases a message, which no later restore brings back, and then deletes all.
    server.start_again();
    server.client().must("STREAM.MSG.DELETE.S", r#"{"seq":2}"#);
    server.stop("TERM");
    let for_good = store.try_mc(
        "server",
        "rm --recursive --force --versions s3/backups/nats/",
    );
    assert!(!for_good.status.success(), "{for_good:?}");
    store.mc("server", "rm --recursive --force s3/backups/nats/");

    let archive = store.archive("restorer", PASSWORD, "");
    archive.expect("archive verify", 2, "no archived stream");
    let (restored, report) = archive.restored("", 0);
    assert!(report.contains("Earlier object versions"), "{report}");
    assert_eq!(restored.client().state("S")["messages"], 2);
    archive.expect(&format!("archive verify {before}"), 0, "complete up to");
    let (restored, _) = archive.restored(&before, 0);
    assert!(content(&mut restored.client(), "S") == whole);
}
