//! The command line from the outside: texts, exit codes, process files and `--signal`, compared
//! with nats-server's.
//!
//! Where both should be the same, the real `nats-server` gets the same arguments, if there is one
//! on the path. Signals go to pids, or to a name that only this test uses, never to other servers.
use crate::support::require;
use std::ffi::OsStr;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStderr, Command, Output, Stdio};
use std::time::{Duration, Instant};

const BROKER: &str = env!("CARGO_BIN_EXE_trunkline");
const LOOPBACK: [&str; 4] = ["-a", "127.0.0.1", "-p", "-1"];
const EXIT_WAIT_MAX: Duration = Duration::from_secs(10);

/// A directory for one test, removed at its end.
struct Directory(PathBuf);

impl Directory {
    fn new(name: &str) -> Directory {
        let path =
            std::env::temp_dir().join(format!("trunkline-cli-{name}-{}", std::process::id()));
        let _ = fs::remove_dir_all(&path);
        fs::create_dir_all(&path).expect("a directory for the test");
        Directory(path)
    }

    /// A link to the broker under another name.
    fn link(&self, name: &str) -> PathBuf {
        let link = self.0.join(name);
        symlink(BROKER, &link).expect("a link to the broker");
        link
    }

    fn path(&self, name: &str) -> String {
        self.0.join(name).to_str().expect("a UTF-8 path").to_owned()
    }
}

impl Drop for Directory {
    fn drop(&mut self) {
        let _ = fs::remove_dir_all(&self.0);
    }
}

/// A server that runs until the end of the test at the latest.
struct Server {
    child: Child,
    log: BufReader<ChildStderr>,
}

impl Server {
    fn start(program: impl AsRef<OsStr>, arguments: &[&str]) -> Server {
        let mut child = Command::new(program)
            .args(LOOPBACK)
            .args(arguments)
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the server starts");
        let log = BufReader::new(child.stderr.take().expect("a piped log"));
        Server { child, log }
    }

    fn wait_for_line(&mut self, wanted: &str) -> String {
        let mut line = String::new();
        while self.log.read_line(&mut line).expect("a readable log") > 0 {
            if line.contains(wanted) {
                return line;
            }
            line.clear();
        }
        panic!("the log ended without {wanted:?}");
    }

    fn pid(&self) -> String {
        self.child.id().to_string()
    }

    fn exit_code(&mut self) -> Option<i32> {
        let deadline = Instant::now() + EXIT_WAIT_MAX;
        while Instant::now() < deadline {
            if let Some(status) = self.child.try_wait().expect("a child to wait for") {
                return status.code();
            }
            std::thread::sleep(Duration::from_millis(5));
        }
        panic!("the server did not exit");
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Runs `program` to its end. The arguments must make it end.
fn run(program: impl AsRef<OsStr>, arguments: &[&str]) -> Output {
    Command::new(program)
        .args(arguments)
        .output()
        .expect("the program runs")
}

fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

/// The real server, from the `PATH`.
fn reference() -> &'static str {
    require("nats-server")
}

fn wait_until(what: &str, mut holds: impl FnMut() -> bool) {
    let deadline = Instant::now() + EXIT_WAIT_MAX;
    while !holds() {
        assert!(Instant::now() < deadline, "never: {what}");
        std::thread::sleep(Duration::from_millis(5));
    }
}

#[test]
fn the_version_depends_on_the_name() {
    let own = run(BROKER, &["-v"]);
    assert!(own.status.success());
    assert!(stdout(&own).starts_with("trunkline: v"), "{}", stdout(&own));
    let directory = Directory::new("version");
    let link = directory.link("nats-server");
    for words in [
        &["-v"][..],
        &["--version"],
        &["-D", "version"],
        &["Version", "foo"],
        &["--version=true"],
    ] {
        let linked = run(&link, words);
        assert!(linked.status.success());
        assert_eq!(stdout(&linked), "nats-server: v2.15.1\n");
    }
}

#[test]
fn help_goes_to_standard_output() {
    for words in [&["-h"][..], &["--help"], &["-help"], &["help"]] {
        let output = run(BROKER, words);
        assert_eq!(
            (output.status.code(), stderr(&output).as_str()),
            (Some(0), ""),
            "{words:?}"
        );
        assert!(stdout(&output).contains("Usage: trunkline [options]"));
        assert!(stdout(&output).contains("--max_pending <size>"));
        assert!(
            stdout(&output).contains("    -c, --config <file>              Configuration file")
        );
        assert!(
            stdout(&output)
                .contains("    -t                               Test configuration and exit")
        );
    }
}

#[test]
fn rejections_are_those_of_nats_server() {
    let directory = Directory::new("refusals");
    let link = directory.link("nats-server");
    let cases: [&[&str]; 8] = [
        &["foo"],
        &["-a", "127.0.0.1", "foo", "-p"],
        &["-T", "false"],
        &["-"],
        &["--", "-p", "3"],
        &["-n", "a b"],
        &["-sl", "stop=a=b"],
        &["-sl", "foo=99999999"],
    ];
    for words in cases {
        let ours = run(&link, words);
        assert_eq!(
            (ours.status.code(), stdout(&ours).as_str()),
            (Some(1), ""),
            "{words:?}"
        );
        assert!(
            stderr(&ours).starts_with("nats-server: "),
            "{words:?}: {}",
            stderr(&ours)
        );
        let theirs = run(reference(), words);
        assert_eq!(stderr(&ours), stderr(&theirs), "{words:?}");
        assert_eq!(ours.status.code(), theirs.status.code(), "{words:?}");
    }
}

/// The texts are nats-server's, on one line with the program's name, and with a reason.
#[test]
fn signals_that_reach_no_process_are_explained() {
    let directory = Directory::new("no_process");
    let link = directory.link("nats-server");
    let file = directory.path("a.pid");
    fs::write(&file, "none\n").expect("a file");
    let missing = "(no pid file either: no such file or directory)";
    for (target, words, reason) in [
        (
            "99999999",
            "signal \"quit\" 99999999: no such process",
            String::new(),
        ),
        ("abc", "invalid pid: abc", format!(" {missing}")),
        ("/nope.pid", "invalid pid: /nope.pid", format!(" {missing}")),
        (
            &*file,
            "invalid pid: none",
            format!(" (in the file {file})"),
        ),
    ] {
        let request = ["-sl", &format!("quit={target}")];
        let ours = run(&link, &request);
        let told = format!("nats-server: {words}{reason}\n");
        assert_eq!((ours.status.code(), stderr(&ours)), (Some(1), told));
        let theirs = stderr(&run(reference(), &request));
        assert!(theirs.contains(words), "{theirs}");
    }
}

/// For these, nats-server prints its usage and exits with 0. Trunkline prints its name first and
/// perhaps a hint, and exits with 1.
#[test]
fn bad_flags_have_gos_errors() {
    let cases: [(&[&str], &str); 7] = [
        (&["-prot", "1"], "; did you mean --port?"),
        (&["--nonsense"], ""),
        (&["-p"], ""),
        (&["---p", "1"], ""),
        (&["--=1"], ""),
        (&["-D=maybe"], ""),
        (&["-sl"], ""),
    ];
    for (words, hint) in cases {
        let ours = run(BROKER, words);
        assert_eq!(
            (ours.status.code(), stdout(&ours).as_str()),
            (Some(1), ""),
            "{words:?}"
        );
        let theirs = stderr(&run(reference(), words));
        let expected = format!("trunkline: {}{hint}\n", theirs.trim_end());
        assert_eq!(stderr(&ours), expected, "{words:?}");
    }
    for words in [
        &["-p", "abc"][..],
        &["-port=abc"],
        &["--max_traced_msg_len", "x"],
    ] {
        let ours = run(BROKER, words);
        assert_eq!(ours.status.code(), Some(1));
        let theirs = stderr(&run(reference(), words));
        let shared = theirs.trim_end().trim_end_matches("parse error");
        assert!(
            stderr(&ours).starts_with(&format!("trunkline: {shared}")),
            "{words:?}: {}",
            stderr(&ours)
        );
    }
}

#[test]
fn the_profiling_port_gets_a_warning() {
    let mut server = Server::start(BROKER, &["--profile", "6060"]);
    let line = server.wait_for_line("--profile has no effect");
    assert!(line.contains("[WRN]"), "{line}");
}

#[test]
fn the_warning_names_the_flag_that_was_typed() {
    let mut server = Server::start(BROKER, &["--file_crc"]);
    let line = server.wait_for_line("has no effect");
    assert!(line.contains("--file_crc has no effect"), "{line}");
}

#[test]
fn limits_are_checked_before_anything_starts() {
    let cases: [(&[&str], &str); 4] = [
        (
            &["-p", "70000"],
            "trunkline: invalid value \"70000\" for flag -p: must be -1 to 65535\n",
        ),
        (
            &["--shards", "65"],
            "trunkline: invalid value \"65\" for flag -shards: must be 1 to 64\n",
        ),
        (
            &["--max_payload", "2mb", "--max_pending", "1mb"],
            "trunkline: max_payload (2097152) cannot be higher than max_pending (1048576)\n",
        ),
        (
            &["--user", "u", "--auth", "t"],
            "trunkline: Cannot have a user/pass and token\n",
        ),
    ];
    for (words, text) in cases {
        let output = run(BROKER, words);
        assert_eq!(
            (output.status.code(), stderr(&output).as_str()),
            (Some(1), text)
        );
    }
}

#[test]
fn unwritable_files_prevent_the_start() {
    let cases: [(&[&str], &str); 2] = [
        (
            &["-l", "/nonexistent/x.log"],
            "error opening file: open /nonexistent/x.log: no such file or directory\n",
        ),
        (
            &["-P", "/nonexistent/x.pid"],
            "[FTL] Could not write pidfile: open /nonexistent/x.pid: no such file or directory\n",
        ),
    ];
    for (words, text) in cases {
        let words: Vec<&str> = LOOPBACK.iter().chain(words).copied().collect();
        for program in [BROKER, reference()] {
            let output = run(program, &words);
            assert_eq!(output.status.code(), Some(1), "{program}");
            assert!(
                stderr(&output).ends_with(text),
                "{program}: {}",
                stderr(&output)
            );
        }
    }
}

/// The contents of the pid file and the ports file during and after a run. The port is replaced.
fn process_files(program: &Path, directory: &Directory) -> (bool, String, bool, bool) {
    let pid_file = directory.path("pid");
    let ports_directory = directory.path("");
    let mut server = Server::start(
        program,
        &["-P", &pid_file, "--ports_file_dir", &ports_directory],
    );
    let listening = server.wait_for_line("Listening for client connections on 127.0.0.1:");
    let port = listening
        .trim_end()
        .rsplit(':')
        .next()
        .expect("a port")
        .to_owned();
    server.wait_for_line("Server is ready");
    let pid = server.pid();
    let ports_file = PathBuf::from(directory.path(&format!("nats-server_{pid}.ports")));
    wait_until("a ports file", || {
        fs::read(&ports_file).is_ok_and(|bytes| bytes.ends_with(b"}"))
    });
    let pid_is_plain = fs::read_to_string(&pid_file).expect("a pid file") == pid;
    let ports = fs::read_to_string(&ports_file)
        .expect("a ports file")
        .replace(&port, "PORT");
    let sent = run(BROKER, &["-sl", &format!("term={pid_file}")]);
    assert_eq!((sent.status.code(), stderr(&sent).as_str()), (Some(0), ""));
    assert_eq!(server.exit_code(), Some(0));
    (
        pid_is_plain,
        ports,
        Path::new(&pid_file).exists(),
        ports_file.exists(),
    )
}

#[test]
fn process_files_are_those_of_nats_server() {
    let directory = Directory::new("files");
    let ours = process_files(&directory.link("nats-server"), &directory);
    assert_eq!(
        ours,
        (
            true,
            r#"{"nats":["nats://127.0.0.1:PORT"]}"#.to_owned(),
            true,
            false
        )
    );
    assert_eq!(
        ours,
        process_files(Path::new(reference()), &Directory::new("files-reference"))
    );
}

#[test]
fn log_lines_without_time_are_those_of_nats_server() {
    for program in [BROKER, reference()] {
        let mut server = Server::start(program, &["-T=false"]);
        let line = server.wait_for_line("Server is ready");
        assert_eq!(
            line,
            format!("[{}] [INF] Server is ready\n", server.pid()),
            "{program}"
        );
    }
}

#[test]
fn a_moved_log_file_is_reopened_on_a_signal() {
    let directory = Directory::new("reopen");
    let log = directory.path("log");
    let aside = directory.path("aside");
    let server = Server::start(BROKER, &["-l", &log]);
    wait_until("ready", || {
        fs::read_to_string(&log).is_ok_and(|text| text.contains("Server is ready"))
    });
    fs::rename(&log, &aside).expect("a log file to move");
    assert!(
        run(BROKER, &["-sl", &format!("reopen={}", server.pid())])
            .status
            .success()
    );
    wait_until("a new log", || {
        fs::read_to_string(&log).is_ok_and(|text| text.contains("[INF] File log re-opened\n"))
    });
}

#[test]
fn signals_find_processes_by_name() {
    let directory = Directory::new("signals");
    // The kernel cuts names to 15 bytes.
    let name = format!("tl{}", std::process::id());
    let program = directory.link(&name);
    let send = |command: &str| {
        let output = run(&program, &["--signal", command]);
        (output.status.code(), stderr(&output))
    };
    let nobody = (Some(1), format!("{name}: no {name} processes running\n"));
    assert_eq!(send("quit"), nobody);

    let mut first = Server::start(&program, &[]);
    let mut second = Server::start(&program, &[]);
    first.wait_for_line("Server is ready");
    second.wait_for_line("Server is ready");
    let (code, text) = send("reload");
    assert_eq!(code, Some(1));
    assert!(
        text.starts_with(&format!("{name}: multiple {name} processes running:\n")),
        "{text}"
    );
    assert!(
        text.contains(&first.pid()) && text.contains(&second.pid()),
        "{text}"
    );

    assert_eq!(
        send(&format!("quit={}", first.pid())),
        (Some(0), String::new())
    );
    assert_eq!(first.exit_code(), Some(0));
    assert_eq!(send("term=*"), (Some(0), String::new()));
    assert_eq!(second.exit_code(), Some(0));

    let mut third = Server::start(&program, &[]);
    third.wait_for_line("Server is ready");
    assert_eq!(send("stop"), (Some(0), String::new()));
    assert_eq!(third.exit_code(), None, "killed");
    assert_eq!(send("stop"), nobody);
}

#[test]
fn a_command_goes_on_when_nobody_reads_its_output() {
    let directory = Directory::new("unread");
    let store = directory.path("store");
    let mut server = Server::start(BROKER, &["-js", "-sd", &store]);
    server.wait_for_line("Server is ready");
    drop(server);
    for arguments in [&["--help"][..], &["store", "detach", &store]] {
        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let output = Command::new(BROKER).args(arguments).stdout(writer).output();
        let output = output.expect("the program runs");
        assert_eq!(output.status.code(), Some(0), "{output:?}");
    }
}

#[test]
fn a_command_fails_when_its_output_cannot_be_written() {
    let full = std::fs::File::create("/dev/full").expect("the device that is always full");
    let output = Command::new(BROKER).arg("--help").stdout(full).output();
    let output = output.expect("the program runs");
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(said.starts_with("Could not write the output: "), "{said}");
}
