//! Runs the program and the servers that it needs.

// Every test file uses only some of this.
#![allow(
    dead_code,
    clippy::unwrap_used,
    reason = "each test file uses a part of this, and a test may end here"
)]

use std::env;
use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

/// The result of a run of the program.
#[derive(Debug)]
pub(crate) struct Ran {
    pub(crate) code: Option<i32>,
    pub(crate) out: String,
    pub(crate) err: String,
}

impl Ran {
    fn of(output: &Output) -> Ran {
        Ran {
            code: output.status.code(),
            out: String::from_utf8_lossy(&output.stdout).into_owned(),
            err: String::from_utf8_lossy(&output.stderr).into_owned(),
        }
    }

    /// The JSON on standard output.
    pub(crate) fn json(&self) -> serde_json::Value {
        serde_json::from_str(&self.out).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }
}

/// The program with these arguments.
pub(crate) fn bench(arguments: &[&str]) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_trunkline-bench"));
    command.args(arguments).stdin(Stdio::null());
    command
}

pub(crate) fn ran(arguments: &[&str]) -> Ran {
    Ran::of(&bench(arguments).output().unwrap())
}

pub(crate) fn finished(child: std::process::Child) -> Ran {
    Ran::of(&child.wait_with_output().unwrap())
}

/// Returns the path of the broker, building it if needed: testing only this package does not.
pub(crate) fn trunkline() -> &'static str {
    static PATH: OnceLock<String> = OnceLock::new();
    PATH.get_or_init(|| built("trunkline", &["--package", "trunkline"]))
}

/// Returns the path of an example, building it if needed: running a single test does not.
pub(crate) fn example(name: &str) -> String {
    built(
        &format!("examples/{name}"),
        &["--workspace", "--example", name],
    )
}

/// Returns the path of a program next to the load generator. If it is missing, builds it with the
/// cargo arguments `selection`.
fn built(program: &str, selection: &[&str]) -> String {
    let directory = PathBuf::from(env!("CARGO_BIN_EXE_trunkline-bench"))
        .parent()
        .unwrap()
        .to_owned();
    let path = directory.join(program);
    if !path.is_file() {
        let built = Command::new(env::var_os("CARGO").unwrap_or_else(|| "cargo".into()))
            .current_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/.."))
            .args(["build", "--quiet", "--locked"])
            .args(selection)
            .arg("--target-dir")
            .arg(directory.parent().unwrap())
            .args((directory.ends_with("release")).then_some("--release"))
            .status()
            .unwrap();
        assert!(built.success());
    }
    path.into_os_string().into_string().unwrap()
}

/// Runs the program with the arguments in `line`, and with JSON on standard output.
pub(crate) fn ran_line(line: &str) -> Ran {
    let words: Vec<&str> = line.split_whitespace().collect();
    ran(&[&words[..], &["--trunkline", trunkline(), "--json", "-"]].concat())
}

pub(crate) fn result<T: serde::de::DeserializeOwned>(line: &str) -> (T, String) {
    let ran = ran_line(line);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    (serde_json::from_value(ran.json()).unwrap(), ran.err)
}

pub(crate) fn rejection(line: &str) -> String {
    let ran = ran_line(line);
    assert_eq!(ran.code, Some(2), "{ran:?}");
    ran.err
}

/// A run of a few tenths of a second.
pub(crate) const SHORT: [&str; 4] = ["--duration", "200ms", "--warm-up", "50ms"];
