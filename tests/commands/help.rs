//! The help of the program and of each command, the suggestions after a mistake, and the manual
//! page. The tests find the commands in the help, so they cover a new command too.

use crate::support::Folder;
use std::fs;
use std::path::Path;
use std::process::Command;

const BROKER: &str = env!("CARGO_BIN_EXE_trunkline");

/// The exit code, standard output and standard error of the program with the words of `line`.
fn run_in(folder: &Path, line: &str) -> (i32, String, String) {
    let mut command = Command::new(BROKER);
    command.args(line.split_whitespace()).current_dir(folder);
    let output = command.output().expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    let code = output.status.code().expect("an exit code");
    (code, text(output.stdout), text(output.stderr))
}

fn run(line: &str) -> (i32, String, String) {
    run_in(Folder::create().expect("a folder").path(), line)
}

fn help(line: &str) -> String {
    let (code, text, errors) = run(line);
    assert_eq!((code, errors.as_str()), (0, ""), "{line}");
    text
}

/// The commands that the help of `parent` lists, apart from `help` itself.
fn commands_of(parent: &str) -> Vec<String> {
    let text = help(&format!("help {parent}"));
    let lines = text.lines().skip_while(|line| *line != "Commands:").skip(1);
    let rows = lines.map_while(|line| line.trim().split_once(' '));
    let names = rows.map(|(name, _)| name.to_owned());
    names.filter(|name| name != "help").collect()
}

/// Such as `top`, `store` and `store check`.
fn all_commands() -> Vec<String> {
    let mut all = commands_of("");
    for parent in all.clone() {
        let names = commands_of(&parent).into_iter();
        all.extend(names.map(|name| format!("{parent} {name}")));
    }
    assert!(all.contains(&"archive restore".to_owned()), "{all:?}");
    all
}

#[test]
fn the_general_help_begins_with_three_first_steps_and_the_commands() {
    let text = help("--help");
    let (start, rest) = text.split_once("Usage:").expect("a usage");
    assert_eq!(start.matches("\n  trunkline ").count(), 3, "{start}");
    let (commands, _) = rest.split_once("Server Options:").expect("the flags");
    assert!(commands.contains("  doctor       Check whether"), "{text}");
}

#[test]
fn each_command_has_its_own_help_with_an_example() {
    for command in all_commands() {
        let text = help(&format!("help {command}"));
        assert!(
            text.starts_with(&format!("Usage: trunkline {command}")),
            "{text}"
        );
        let (_, examples) = text.split_once("\nExamples:\n").expect("examples");
        assert!(
            examples.contains(&format!("\n  trunkline {command}")),
            "{text}"
        );
        assert!(text.lines().all(|line| line.len() <= 120), "{text}");
        for flag in ["-h", "-help", "--help"] {
            assert_eq!(help(&format!("{command} {flag}")), text, "{flag}");
        }
    }
}

#[test]
fn help_is_found_among_other_words() {
    for (line, topic) in [
        ("-h doctor", "doctor"),
        ("DOCTOR --shards 2 -h", "doctor"),
        ("store help check", "store check"),
        ("store repair data --help", "store repair"),
        ("archive -c a.conf list -h", "archive list"),
        ("migrate --from nats://127.0.0.1:1 --help", "migrate"),
    ] {
        assert_eq!(help(line), help(&format!("help {topic}")), "{line}");
    }
}

/// nats-server prints its usage for these too, and exits with 0.
#[test]
fn an_unknown_topic_gets_the_general_help() {
    let general = help("--help");
    for line in ["help foo", "HELP", "-p 1 help", "-h foo", "help help"] {
        let (code, text, _) = run(line);
        assert_eq!((code, &text), (0, &general), "{line}");
    }
    let (_, _, hint) = run("help docter");
    assert!(
        hint.ends_with("did you mean `trunkline help doctor`?\n"),
        "{hint}"
    );
}

/// As in `trunkline help archve 2>&1 | head`. Each of these lines writes to the standard error.
#[test]
fn a_closed_pipe_does_not_change_the_exit_code() {
    for line in ["help archve", "archve", "--no-such-flag", "completions"] {
        let (code, _, errors) = run(line);
        assert!(!errors.is_empty(), "{line}");

        let (reader, writer) = std::io::pipe().expect("a pipe");
        drop(reader);
        let mut command = Command::new(BROKER);
        command.args(line.split_whitespace());
        command.stdout(writer.try_clone().expect("a descriptor"));
        let status = command.stderr(writer).status().expect("the program runs");
        assert_eq!(status.code(), Some(code), "{line}");
    }
}

/// `store`, `archive` and `migrate` read their words without clap, so their help could name a flag
/// that they refuse. Each gets as far as a file or a directory that is missing.
#[test]
fn the_commands_take_the_flags_that_their_help_names() {
    let cases = [
        ("store check", "missing"),
        ("store import", "missing new"),
        ("store export", "missing new"),
        ("archive list", "-c missing"),
        ("archive restore", "new -c missing"),
        ("archive export", "S new -c missing"),
        ("migrate", "-c missing"),
    ];
    for (command, rest) in cases {
        let text = help(&format!("help {command}"));
        let lines = text.lines().take_while(|it| *it != "From running servers:");
        for line in lines.filter(|line| line.starts_with("      --")) {
            let mut words = line.split_whitespace();
            let flag = words.next().expect("a flag");
            let value = match words.next() {
                Some("<TIME>") => "2027-01-05T09:30:00Z",
                Some("<NUMBER>") => "1",
                Some(value) if value.starts_with('<') => "0123456789abcdef",
                _ => "",
            };
            let (code, output, errors) = run(&format!("{command} {rest} {flag} {value}"));
            let said = output + &errors;
            assert!(
                code == 2 && said.contains("missing"),
                "{command} {flag}: {said}"
            );
        }
    }
}

#[test]
fn a_word_that_is_no_command_gets_a_suggestion() {
    let folder = Folder::create().expect("a folder");
    fs::write(folder.path().join("production"), "port: 1").expect("a file");
    for (word, advice) in [
        ("docter", "did you mean `trunkline doctor`?"),
        ("s.conf", "did you mean `trunkline -c s.conf`?"),
        ("a&b.conf", "did you mean `trunkline -c 'a&b.conf'`?"),
        ("production", "did you mean `trunkline -c production`?"),
        ("ann.creds", "did you mean `trunkline jwt ann.creds`?"),
        ("repair", "did you mean `trunkline store repair`?"),
        ("reload", "did you mean `trunkline --signal reload`?"),
        ("stop", "did you mean `trunkline --signal term`?"),
        ("js", "did you mean `trunkline -js`?"),
        ("nonsense", "`trunkline --help` lists the commands"),
    ] {
        let expected = format!("trunkline: unrecognized command: \"{word}\"; {advice}\n");
        assert_eq!(run_in(folder.path(), word), (1, String::new(), expected));
    }
}

#[test]
fn a_mistake_behind_a_command_gets_a_suggestion_and_the_command_s_exit_code() {
    for (line, expected_code, advice) in [
        (
            "store chek data",
            2,
            "no command \"chek\"; did you mean check?",
        ),
        ("store", 2, "needs one of these commands: check, repair"),
        ("store check", 2, "Usage: trunkline store check DIR"),
        ("store import a b --dryrun", 2, "did you mean --dry-run?"),
        ("archive lst -c a", 2, "did you mean list?"),
        (
            "archive list --deploymnet=secret",
            2,
            "did you mean --deployment?",
        ),
        ("migrate", 2, "Usage: trunkline migrate -c FILE"),
        ("migrate -c a --bakc", 2, "did you mean --back?"),
        ("migrate -c a --prot 1", 2, "did you mean --port?"),
        ("migrate --from a --cutover", 2, "'--cut-over'"),
        ("doctor --stor data", 1, "did you mean --store?"),
        ("explain --pubish a", 2, "'--publish'"),
        ("top -stream", 1, "'--streams'"),
        ("jwt", 1, "Usage: trunkline jwt FILE"),
        ("completions bsah", 1, "did you mean bash?"),
    ] {
        let (code, output, errors) = run(line);
        let said = output + &errors;
        assert!(
            code == expected_code && said.contains(advice),
            "{line}: {code} {said}"
        );
        assert!(!said.contains("secret"), "{said}");
    }
}

#[test]
fn the_manual_page_and_the_manual_list_each_command() {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let read = |path| fs::read_to_string(root.join(path)).expect("a file of the repository");
    let page = read("scripts/packaging/trunkline.8");
    let manual = read("docs/operating/operations.md");
    // The shells share one entry.
    let commands = all_commands().into_iter();
    for command in commands.filter(|it| !it.starts_with("completions ")) {
        assert!(page.contains(&format!("\n.It Cm {command}")), "{command}");
        assert!(
            manual.contains(&format!("`trunkline {command}")),
            "{command}"
        );
    }
}
