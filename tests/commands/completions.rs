//! The completions in real shells: a test types into a terminal, presses Tab, and runs the line.
//! There, `trunkline` is a function that prints its arguments.

use crate::support::{Folder, require};
use crate::top::terminal::Terminal;
use std::fs;
use std::process::Command;

/// What is typed, and the arguments that it becomes.
const LINES: &[(&str, &str)] = &[
    ("doc\t", "doctor"),
    ("store rep\tdat\tjet\t", "store repair data/jetstream"),
    (
        "archive restore --depl\t1",
        "archive restore --deployment 1",
    ),
    ("migrate --cut\t", "migrate --cut-over"),
    ("top --sort pend\t--look\t", "top --sort pending --lookup"),
    ("archive export --disc\t1", "archive export --discard 1"),
    ("doctor --io ep\t", "doctor --io epoll"),
    ("help arch\tver\t", "help archive verify"),
    ("completions fi\t", "completions fish"),
    ("-c na\t", "-c nats.conf"),
    ("--signal rel\t", "--signal reload"),
    // Flags with one dash and several letters, and what follows them.
    ("-sl reo\t", "-sl reopen"),
    (
        "-js -sd data -ms 1 --max_pay\t1",
        "-js -sd data -ms 1 --max_payload 1",
    ),
    ("-DV -js --pin nev\t", "-DV -js --pin never"),
];

/// zsh reads a file of this name at its start, and the other shells are told to.
const SETUP: &str = ".zshrc";

/// Installs the script as `file`, starts the shell with the commands of `setup`, and tries each
/// line.
fn completes(shell: &str, flags: &[&str], file: &str, setup: &str) {
    let folder = Folder::create().expect("a folder");
    let home = folder.path();
    let mut program = Command::new(env!("CARGO_BIN_EXE_trunkline"));
    let script = program
        .args(["completions", shell])
        .output()
        .expect("the program runs");
    assert!(script.status.success(), "{script:?}");
    fs::create_dir_all(home.join("data/jetstream")).expect("folders");
    fs::write(home.join("nats.conf"), "").expect("a file");
    fs::write(home.join(file), script.stdout).expect("a file");
    fs::write(home.join(SETUP), setup).expect("a file");

    let mut command = Command::new("setsid");
    command
        .args(["--ctty", require(shell)])
        .args(flags)
        .current_dir(home);
    command
        .env_clear()
        .env("HOME", home)
        .envs(std::env::var("PATH").map(|it| ("PATH", it)));
    let mut terminal = Terminal::start(&mut command, 100, 200);
    terminal.shows("the prompt", |screen| screen.contains("ready"));
    for (typed, expected) in LINES {
        terminal.press(&format!("trunkline {typed}\r"));
        // The shells differ in the sign behind a flag, and in the slash behind a folder.
        let is_run = |screen: &str| {
            let screen = screen.replace('=', " ").replace("/]", "]");
            screen.contains(&format!("[{expected}]"))
        };
        terminal.shows(expected, is_run);
    }
}

#[test]
fn bash_completes() {
    let setup = "source ./script; PS1='ready '; trunkline() { echo \"[$*]\"; }";
    completes("bash", &["--rcfile", SETUP], "script", setup);
}

#[test]
fn zsh_completes() {
    let setup = "fpath=(~ $fpath); autoload compinit; compinit -u -D
                 PS1='ready '; trunkline() { echo \"[$*]\"; }";
    completes("zsh", &["--no-globalrcs"], "_trunkline", setup);
}

#[test]
fn fish_completes() {
    let setup = "source ./script; function fish_prompt; echo 'ready '; end
                 function trunkline; echo \"[$argv]\"; end";
    let start = format!("source {SETUP}");
    completes(
        "fish",
        &["--no-config", "--init-command", &start],
        "script",
        setup,
    );
}
