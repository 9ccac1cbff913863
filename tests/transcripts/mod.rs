//! Runs every wire dialogue in `tests/transcripts` against Trunkline with one and with two shards,
//! and against `nats-server`; then against both over WebSocket.
//!
//! The same files run against all of them, so they describe nats-server's real behaviour.
//! `tests/transcripts/README.md` describes the format. `TRANSCRIPT` selects files by a part of
//! their names.

mod dialogue;
mod script;

use crate::support;
use crate::support::{Launch, Server};
use dialogue::Peer;
use script::{Script, Setting};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::{env, fs, thread};

#[test]
fn trunkline_with_one_shard() {
    hold_for(Transport::Tcp, &|settings| {
        ours(Launch::trunkline(1), settings)
    });
}

#[test]
fn trunkline_with_two_shards() {
    hold_for(Transport::Tcp, &|settings| {
        ours(Launch::trunkline(2), settings)
    });
}

#[test]
fn nats_server() {
    let launch = Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}"));
    hold_for(Transport::Tcp, &|settings| theirs(launch.clone(), settings));
}

#[test]
fn trunkline_over_websocket() {
    hold_for(Transport::WebSocket, &|settings| {
        ours(Launch::trunkline(2), settings)
    });
}

#[test]
fn nats_server_over_websocket() {
    let launch = Launch::nats_server().unwrap_or_else(|missing| panic!("{missing}"));
    hold_for(Transport::WebSocket, &|settings| {
        theirs(launch.clone(), settings)
    });
}

#[derive(Clone, Copy, PartialEq)]
enum Transport {
    Tcp,
    WebSocket,
}

impl Transport {
    /// The line of the configuration that opens its port.
    fn config(self) -> Option<&'static str> {
        (self == Transport::WebSocket)
            .then_some("websocket { listen: \"127.0.0.1:-1\", no_tls: true }")
    }
}

/// Runs every transcript against a separate server, and reports all differences.
fn hold_for(transport: Transport, launch: &(dyn Fn(&[Setting]) -> Launch + Sync)) {
    let files = transcripts();
    let next = AtomicUsize::new(0);
    let failures = Mutex::new(Vec::new());
    thread::scope(|scope| {
        for _ in 0..WORKERS {
            scope.spawn(|| {
                while let Some(file) = files.get(next.fetch_add(1, Ordering::Relaxed)) {
                    if let Err(failure) = hold(file, transport, launch) {
                        let name = file
                            .file_name()
                            .unwrap_or_default()
                            .to_string_lossy()
                            .into_owned();
                        failures
                            .lock()
                            .expect("no worker panics")
                            .push(format!("{name}{failure}"));
                    }
                }
            });
        }
    });
    let mut failures = failures.into_inner().expect("no worker panics");
    failures.sort();
    let report = failures.join("\n");
    assert!(
        failures.is_empty(),
        "{} of {} transcripts failed:\n{report}",
        failures.len(),
        files.len()
    );
}

fn hold(
    file: &Path,
    transport: Transport,
    launch: &dyn Fn(&[Setting]) -> Launch,
) -> Result<(), String> {
    let text = fs::read_to_string(file).map_err(|error| format!(": {error}"))?;
    let script = Script::parse(&text)?;
    if script.is_tcp_only && transport != Transport::Tcp {
        return Ok(());
    }
    let mut launch = launch(&script.settings);
    if let Some(line) = transport.config() {
        launch = launch.config_line(line);
    }
    let server = launch.start().map_err(|error| format!(": {error}"))?;
    dialogue::run(&script, &Reached(&server, transport)).map_err(|failure| {
        format!(
            "{failure}\n    log: {}",
            server.log().replace('\n', "\n         ")
        )
    })
}

/// A server, and how its clients reach it.
struct Reached<'a>(&'a Server, Transport);

impl Peer for Reached<'_> {
    fn address(&self) -> SocketAddr {
        match self.1 {
            Transport::Tcp => self.0.address(),
            Transport::WebSocket => support::websocket::bridge(self.0.websocket()),
        }
    }

    fn log(&self) -> String {
        self.0.log()
    }

    fn reload(&self, config: &str) -> Result<bool, String> {
        self.0
            .reload(&format!("{config}{}", self.1.config().unwrap_or_default()))
    }
}

fn ours(launch: Launch, settings: &[Setting]) -> Launch {
    settings
        .iter()
        .fold(launch, |launch, setting| match setting {
            Setting::Flags(flags) | Setting::TrunklineFlags(flags) => launch.flags(flags),
            // Use flags, so that the servers need no file. Each option has a flag of the same name.
            Setting::Option { name, value } => {
                launch.flags([format!("--{name}"), value.trim_matches('"').to_owned()])
            }
            Setting::File(line) => launch.config_line(line),
            Setting::NatsServerFlags(_) | Setting::NatsServerConfig(_) => launch,
        })
}

fn theirs(launch: Launch, settings: &[Setting]) -> Launch {
    settings
        .iter()
        .fold(launch, |launch, setting| match setting {
            Setting::Flags(flags) | Setting::NatsServerFlags(flags) => launch.flags(flags),
            Setting::Option { name, value } => launch.config_line(&format!("{name}: {value}")),
            Setting::File(line) | Setting::NatsServerConfig(line) => launch.config_line(line),
            Setting::TrunklineFlags(_) => launch,
        })
}

fn transcripts() -> Vec<PathBuf> {
    let wanted = env::var("TRANSCRIPT").unwrap_or_default();
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/transcripts");
    let entries = fs::read_dir(folder).expect("the folder of transcripts is there");
    let mut files: Vec<PathBuf> = entries.flatten().map(|entry| entry.path()).collect();
    files.retain(|file| {
        let name = file.file_name().unwrap_or_default().to_string_lossy();
        name.ends_with(".txt") && name.contains(&wanted)
    });
    files.sort();
    assert!(
        !files.is_empty(),
        "no transcript has {wanted:?} in its name"
    );
    files
}

/// Transcripts mostly wait, so run more of them at once than there are cores.
const WORKERS: usize = 8;

/// Tests of the runner: a wrong transcript must fail.
mod the_runner {
    use std::io::{BufRead, BufReader, Write};
    use std::net::{SocketAddr, TcpListener};
    use std::thread;

    use crate::transcripts::dialogue::{self, Peer};
    use crate::transcripts::script::Script;

    #[test]
    fn correct_transcripts_pass() {
        assert_eq!(
            outcome("A connects\nA<info a=1 b=text c=absent\nA> PING\nA< PONG"),
            Ok(())
        );
        assert_eq!(
            outcome("A connects\nA< INFO {*}\nA>> P\\x49NG\\r\\n\nA<< PO\\x4eG\\r\\n"),
            Ok(())
        );
        assert_eq!(
            outcome(
                "A connects\nA< INFO {*}\"b\":{*}\nA.> PING\\r\\n\nA< PONG\nA silent 1ms\nA syncs"
            )
            .err(),
            None
        );
        assert_eq!(
            outcome("A connects\nA<info\nA> MSG\nshare A: 1 of MSG foo {*}"),
            Ok(())
        );
        assert_eq!(outcome("A connects\nA<info\nA> QUIT\nA< EOF"), Ok(()));
        assert_eq!(outcome("logged so{*}is\nunlogged never"), Ok(()));
        assert_eq!(
            outcome("file bad\nreload refused\nfile good\nreload"),
            Ok(())
        );
    }

    #[test]
    fn a_difference_is_reported_with_its_line() {
        for (script, failure) in [
            ("A connects\nA< PONG", ":2: A< PONG\n    got: INFO"),
            (
                "A connects\nA< INFO {*}x",
                ":2: A< INFO {*}x\n    got: INFO",
            ),
            (
                "A connects\nA<info a=2",
                ":2: A<info a=2\n    a is Some(Number(1))",
            ),
            (
                "A connects\nA<info a=text",
                ":2: A<info a=text\n    a is Some(Number(1))",
            ),
            (
                "A connects\nA<info c=number",
                ":2: A<info c=number\n    c is None",
            ),
            (
                "A connects\nA<info a=absent",
                ":2: A<info a=absent\n    a is Some(Number(1))",
            ),
            ("A connects\nA<< INFX", ":2: A<< INFX\n    got: INFO"),
            ("A connects\nA< EOF", ":2: A< EOF\n    wanted the end"),
            (
                "A connects\nA silent 20000ms",
                ":2: A silent 20000ms\n    wanted silence",
            ),
            (
                "A connects\nA<info\nA> QUIT\nA syncs",
                ":4: A syncs\n    the broker closed",
            ),
            (
                "A connects\nA<info\nA> QUIT\nA silent 20000ms",
                ":4: A silent 20000ms\n    the broker closed",
            ),
            (
                "A connects\nA<info\nA> LF\nA< LF",
                ":4: A< LF\n    this line does not end in CRLF",
            ),
            (
                "A connects\nA<info\nA> MSG\nshare A: 1 of MSG bar {*}",
                ":4: share A: 1 of MSG bar {*}\n    A: got: MSG",
            ),
            (
                "A connects\nA<info\nA> MSG\nA> MSG\nshare A: 1 of MSG {*}",
                ":5: share A: 1 of MSG {*}\n    A, after",
            ),
            (
                "A connects\nA<< IN\nsleep 1ms",
                ": at the end, A: wanted silence, got \"FO",
            ),
            ("A> PING", ":1: A> PING\n    A is not connected"),
            (
                "unlogged it is",
                ":1: unlogged it is\n    the log has: [ERR] so it is",
            ),
            ("file bad\nreload", ":2: reload\n    the server refused it"),
            (
                "file good\nreload refused",
                ":2: reload refused\n    the server took it",
            ),
            (
                "A connects\nA signs sig SUX {}",
                ":2: A signs sig SUX {}\n    nonce is None",
            ),
        ] {
            let found = outcome(script).expect_err(script);
            assert!(
                found.starts_with(failure),
                "{script:?} fails with {found:?}, not with {failure:?}"
            );
        }
    }

    #[test]
    fn unknown_steps_are_rejected() {
        for script in [
            "",
            "# nothing",
            "A",
            "A PING",
            "A! PING",
            "a> PING",
            "A>> \\q",
            "A>> \\x4",
            "@servers --foo",
            "@config max_payload",
            "A silent 5",
            "sleep",
            "share A 3",
            "A<info a",
            "A<info a=b",
            "A joined",
            "A syncs now",
            "logged",
            "reload now",
            "unlogged",
            "A signs sig SUX",
        ] {
            assert!(Script::parse(script).is_err(), "{script:?} was understood");
        }
    }

    fn outcome(script: &str) -> Result<(), String> {
        dialogue::run(&Script::parse(script)?, &StandIn(stand_in()))
    }

    /// A server that accepts every configuration except one.
    struct StandIn(SocketAddr);

    impl Peer for StandIn {
        fn address(&self) -> SocketAddr {
            self.0
        }

        fn log(&self) -> String {
            "[INF] ready\n[ERR] so it is".to_owned()
        }

        fn reload(&self, config: &str) -> Result<bool, String> {
            Ok(config != "bad\n")
        }
    }

    /// A server for one connection that sends `INFO`, answers `PING` and misbehaves on request.
    fn stand_in() -> SocketAddr {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port is free");
        let address = listener.local_addr().expect("it has an address");
        thread::spawn(move || {
            let (mut stream, _) = listener.accept()?;
            stream.write_all(b"INFO {\"a\":1,\"b\":\"x\"}\r\n")?;
            for line in BufReader::new(stream.try_clone()?).lines() {
                match line?.as_str() {
                    "PING" => stream.write_all(b"PONG\r\n")?,
                    "MSG" => stream.write_all(b"MSG foo 1 2\r\nhi\r\n")?,
                    "LF" => stream.write_all(b"LF\n")?,
                    "QUIT" => return Ok(()),
                    _ => {}
                }
            }
            Ok::<(), std::io::Error>(())
        });
        address
    }
}
