//! No signal is lost: not in the first milliseconds of the process, not when the port opens, not
//! with two at once, and not while another one is being handled. Either the signal ends the
//! process, or the broker handles it.

use crate::support::actors::{TEST_TIMEOUT, join};
use crate::support::{Folder, Launch, wait_until};
use rustix::process::{Pid, Signal, kill_process};
use std::fs::{self, File};
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::{Child, ExitStatus};
use std::thread;
use std::time::Duration;

on_1_2_and_4_shards!(requests_shortly_after_exec, two_at_once);

on_both_servers!(
    as_soon_as_the_port_is_open,
    shortly_after_exec,
    signals_that_go_ignores_are_ignored
);

/// How often each signal is tested at each point.
const TIMES: usize = 6;
const ALL: [Signal; 5] = [
    Signal::TERM,
    Signal::INT,
    Signal::HUP,
    Signal::USR1,
    Signal::USR2,
];

fn as_soon_as_the_port_is_open(launch: Launch) {
    for signal in ALL {
        for _ in 0..TIMES {
            let mut start = Start::new(&launch);
            start.wait_for_the_port();
            start.send(signal);
            start.expect_done(signal);
        }
    }
}

fn shortly_after_exec(launch: Launch) {
    soon_after_exec(&launch, &[Signal::TERM, Signal::INT, Signal::HUP]);
}

/// nats-server handles these signals only later in its start.
fn requests_shortly_after_exec(shards: u32) {
    soon_after_exec(&Launch::trunkline(shards), &[Signal::USR1, Signal::USR2]);
}

fn soon_after_exec(launch: &Launch, signals: &[Signal]) {
    for &signal in signals {
        for milliseconds in 1..=10 {
            let mut start = Start::new(launch);
            thread::sleep(Duration::from_millis(milliseconds));
            start.send(signal);
            start.expect_done(signal);
        }
    }
}

/// nats-server keeps one signal, and loses a second one that arrives early.
fn two_at_once(shards: u32) {
    let launch = Launch::trunkline(shards);
    for (one, other) in [
        (Signal::HUP, Signal::USR1),
        (Signal::USR1, Signal::HUP),
        (Signal::HUP, Signal::TERM),
        (Signal::USR1, Signal::USR2),
    ] {
        for _ in 0..TIMES {
            let mut start = Start::new(&launch);
            start.wait_for_the_port();
            start.send(one);
            start.send(other);
            // A signal that ends the server may be handled first. All others must be handled.
            if !matches!(other, Signal::TERM | Signal::USR2) {
                start.expect_done(one);
            }
            start.expect_done(other);
        }
    }
}

fn signals_that_go_ignores_are_ignored(launch: Launch) {
    let mut server = launch.start().expect("the server starts");
    // ALRM, XCPU, XFSZ, VTALRM, PROF, IO, PWR, and real-time signals.
    for number in [14, 24, 25, 26, 27, 29, 30, 35, 50, 64] {
        server.signal(&number.to_string()).expect("the server runs");
        join(server.address());
    }
    let status = server
        .stop("INT", TEST_TIMEOUT)
        .expect("the server ends in time");
    assert_eq!(status.code(), Some(0));
}

/// A server that may not be ready yet.
struct Start {
    folder: Folder,
    child: Child,
    status: Option<ExitStatus>,
}

impl Start {
    fn new(launch: &Launch) -> Start {
        let folder = Folder::create().expect("the folder is created");
        let config = folder.path().join("server.conf");
        let times = "lame_duck_duration: 30s\nlame_duck_grace_period: 100ms\n";
        fs::write(&config, times).expect("the file is written");
        let log = File::create(folder.path().join("log")).expect("a log");
        let launch = launch.clone().flags([
            "-a",
            "127.0.0.1",
            "-p",
            "-1",
            "-c",
            config.to_str().expect("a plain path"),
        ]);
        let child = launch
            .command()
            .stderr(log)
            .spawn()
            .expect("the server starts");
        Start {
            folder,
            child,
            status: None,
        }
    }

    fn wait_for_the_port(&mut self) {
        let is_open = || self.log().contains("Listening for client connections on");
        assert!(wait_until(TEST_TIMEOUT, is_open), "{}", self.log());
    }

    fn send(&mut self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).expect("it is not waited for, so it is there");
    }

    fn log(&self) -> String {
        let path: PathBuf = self.folder.path().join("log");
        fs::read_to_string(path).unwrap_or_default()
    }

    /// Checks that the signal has ended the process or was handled.
    #[track_caller]
    fn expect_done(&mut self, signal: Signal) {
        let is_done = wait_until(TEST_TIMEOUT, || self.has_done(signal));
        assert!(
            is_done,
            "{signal:?} was lost; {:?}; the log:\n{}",
            self.status,
            self.log()
        );
    }

    fn has_done(&mut self, signal: Signal) -> bool {
        if self.status.is_none() {
            self.status = self.child.try_wait().expect("our child");
        }
        let ended_by_it = self.status.and_then(|status| status.signal()) == Some(signal.as_raw());
        let ended_well = self.status.and_then(|status| status.code()) == Some(0);
        let log = self.log();
        ended_by_it
            || match signal {
                Signal::HUP => log.contains("Reloaded server configuration"),
                Signal::USR1 => log.contains("File log re-open"),
                Signal::USR2 => log.contains("Entering lame duck mode") && ended_well,
                _ => ended_well,
            }
    }
}

impl Drop for Start {
    fn drop(&mut self) {
        // Errors mean that the process has already ended.
        drop(self.child.kill());
        drop(self.child.wait());
    }
}
