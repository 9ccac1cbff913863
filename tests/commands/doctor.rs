//! `trunkline doctor` fails where a server could not work, and names the remedy.

use crate::support::Folder;
use std::process::Command;

const BROKER: &str = env!("CARGO_BIN_EXE_trunkline");

/// The exit code and the report, with single spaces between its words.
fn report(command: &mut Command) -> (Option<i32>, String) {
    let output = command.output().expect("the program runs");
    let text = String::from_utf8_lossy(&output.stdout);
    let words: Vec<&str> = text.split_whitespace().collect();
    (output.status.code(), words.join(" "))
}

fn report_under(limit: &str) -> (Option<i32>, String) {
    let script = format!(r#"ulimit {limit} && exec "$0" doctor --shards 1"#);
    report(Command::new("sh").args(["-c", &script, BROKER]))
}

#[test]
fn a_missing_store_fails_and_is_not_created() {
    let folder = Folder::create().expect("a folder");
    let mut command = Command::new(BROKER);
    command.args(["doctor", "--store", "missing"]);
    let (code, text) = report(command.current_dir(folder.path()));

    assert_eq!(code, Some(1), "{text}");
    assert!(text.contains("FAIL store missing: No such file"), "{text}");
    assert!(text.contains("-> create the directory"), "{text}");
    assert!(!text.contains("ok store"), "{text}");
    assert!(!folder.path().join("missing").exists());
}

#[test]
fn a_hard_limit_below_1024_descriptors_fails() {
    for limit in [200, 1023] {
        let (code, text) = report_under(&format!("-n {limit}"));
        let finding = format!("FAIL descriptors the server may open {limit} files");
        assert_eq!(code, Some(1), "{text}");
        assert!(text.contains(&finding), "{text}");
        assert!(text.contains("LimitNOFILE to 1024 or more"), "{text}");
    }
}

/// The server raises its soft limit by itself.
#[test]
fn enough_descriptors_and_a_low_soft_limit_pass() {
    for limit in ["-n 1024", "-Sn 200"] {
        let (code, text) = report_under(limit);
        assert_eq!(code, Some(0), "{limit}: {text}");
    }
}
