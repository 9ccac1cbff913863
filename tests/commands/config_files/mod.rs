//! Configuration files from the outside: the result, digest and error text of each file in
//! `cases`, compared with those of the real `nats-server`, if there is one on the path.
//!
//! The first line of a file contains the expected result:
//!
//! | | here | nats-server |
//! |---|---|---|
//! | `valid` | valid, with the same digest | valid |
//! | `invalid` | refused | refused |
//! | `stricter` | refused: it could not run, or would have another effect | valid |
//! | `lenient` | valid | refused |
//! | `unsupported` | refused by name | valid |
//! | `unbearable` | refused | not tested: it crashes, or its result is random |
//!
//! `X.txt` contains the whole output for `X.conf`. `UPDATE_EXPECTED=1` updates existing ones.

use crate::support::require;
use std::collections::BTreeSet;
use std::fs;
use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};
use std::thread;
use trunkline::config::language::{ConfigEnv, digest, parse};

const BROKER: &str = env!("CARGO_BIN_EXE_trunkline");
const ENVIRONMENT: [(&str, &str); 6] = [
    ("TRUNKLINE_TEST_PORT", "4222"),
    (
        "TRUNKLINE_TEST_NAME",
        "\"from-the-environment\" # a comment",
    ),
    ("TRUNKLINE_TEST_SIZE", "2MB"),
    ("TRUNKLINE_TEST_EMPTY", ""),
    ("TRUNKLINE_TEST_TAGS", "[a, b]"),
    ("TRUNKLINE_TEST_TOKEN", "3e5"),
];

fn folder() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/commands/config_files/cases")
}

/// Runs `program` to its end, in the folder of the files.
fn run(program: &str, arguments: &[&str]) -> Output {
    Command::new(program)
        .args(arguments)
        .current_dir(folder())
        .envs(ENVIRONMENT)
        .output()
        .expect("the program runs")
}

/// The exit code, and standard error without the program's name.
fn checked(program: &str, file: &str) -> (Option<i32>, String) {
    let output = run(program, &["-t", "-c", file]);
    assert!(output.stdout.is_empty(), "{program} {file}");
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    let (_, text) = text.split_once(": ").expect("the program's name in front");
    (output.status.code(), text.to_owned())
}

/// The real server, from the `PATH`.
fn reference() -> &'static str {
    require("nats-server")
}

fn files() -> Vec<String> {
    let entries = fs::read_dir(folder()).expect("a folder of files");
    let mut names: Vec<String> = entries
        .filter_map(|entry| entry.ok()?.file_name().into_string().ok())
        .filter(|name| name.ends_with(".conf"))
        .collect();
    names.sort();
    assert!(names.len() > 200, "only {} files", names.len());
    names
}

fn expected(file: &str) -> String {
    let text = fs::read_to_string(folder().join(file)).expect("a readable file");
    let first = text.lines().next().unwrap_or_default();
    let verdict = first.strip_prefix("# expect: ");
    verdict
        .unwrap_or_else(|| panic!("{file}: no verdict"))
        .to_owned()
}

#[test]
fn expensive_verdicts_are_those_of_nats_server() {
    let files = files();
    // Starting processes takes most of the time, so run a few at a time.
    let faults: Vec<String> = thread::scope(|scope| {
        let parts: Vec<_> = files
            .chunks(files.len().div_ceil(WORKERS))
            .map(|part| {
                scope.spawn(move || {
                    let faults = part.iter().flat_map(|file| faults_of_verdict(file));
                    faults.collect::<Vec<String>>()
                })
            })
            .collect();
        let faults = parts
            .into_iter()
            .map(|part| part.join().expect("its faults"));
        faults.flatten().collect()
    });
    assert!(faults.is_empty(), "{}", faults.join("\n"));
}

const WORKERS: usize = 4;

/// nats-server's result for a file. nats-server reads maps in random order, so its result for a few
/// files varies. This repeats until the wanted result appears.
fn asked_until(file: &str, wanted: i32) -> (Option<i32>, String) {
    let mut verdict = checked(reference(), file);
    for _ in 0..20 {
        if verdict.0 == Some(wanted) {
            break;
        }
        verdict = checked(reference(), file);
    }
    verdict
}

/// Differences from the expected result.
fn faults_of_verdict(file: &str) -> Vec<String> {
    let mut faults = Vec::new();
    let verdict = expected(file);
    let (code, text) = checked(BROKER, file);
    let (ours, theirs) = match verdict.as_str() {
        "valid" => (0, Some(0)),
        "invalid" => (1, Some(1)),
        "stricter" | "unsupported" => (1, Some(0)),
        "lenient" => (0, Some(1)),
        "unbearable" => (1, None),
        other => panic!("{file}: what is {other}?"),
    };
    if code != Some(ours) {
        faults.push(format!("{file}: {verdict}, but {code:?} {text}"));
    }
    if verdict == "unsupported" && !text.contains("not supported yet") {
        faults.push(format!("{file}: not refused by name: {text}"));
    }
    if let Some(theirs) = theirs {
        let (code, their_text) = asked_until(file, theirs);
        if code != Some(theirs) {
            faults.push(format!("{file}: nats-server says {code:?} {their_text}"));
        }
        // Warnings about settings without effect come before the verdict.
        let last = text.lines().last().unwrap_or_default();
        if verdict == "valid" && last.trim_start_matches("trunkline: ") != their_text.trim_end() {
            faults.push(format!("{file}: {text} is not {their_text}"));
        }
    }
    faults
}

/// A single file, without other files and variables.
struct OneFile<'a>(&'a str);

impl ConfigEnv for OneFile<'_> {
    fn read(&self, _: &str) -> Result<Vec<u8>, String> {
        Ok(self.0.as_bytes().to_vec())
    }

    fn variable(&self, _: &str) -> Option<String> {
        None
    }
}

/// Words that may be numbers, sizes, durations, addresses, dates, or plain text.
fn bare_words() -> BTreeSet<String> {
    let mut state = 7_u64;
    let mut random = |below: usize| {
        state = state
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1);
        usize::try_from(state >> 33).unwrap_or(0) % below
    };
    let likely = ["0", "1", "2", "3", "4", "5", "6", "7", "8", "9"];
    let suffixes = ["k", "K", "m", "M", "g", "T", "p", "e", "E", "b", "B", "i"];
    let others = [
        "a", "c", "d", "f", "s", "x", "z", ".", "-", ":", "_", "$", "/", "%",
    ];
    let mut words = BTreeSet::new();
    while words.len() < 3000 {
        let mut word = String::new();
        for at in 0..=random(9) {
            word.push_str(match random(10) {
                0..=4 => likely[random(likely.len())],
                5..=7 => suffixes[random(suffixes.len())],
                // Variables, comments and numbers without digits are not tested here.
                _ if at == 0 => likely[random(likely.len())],
                _ => others[random(others.len())],
            });
        }
        words.insert(word);
    }
    words
}

/// A bare word has the same type and value as in nats-server, or is an error in both. The digest
/// depends on the value.
#[test]
fn bare_words_are_read_as_by_nats_server() {
    let mut texts = String::from("server_metadata {\n");
    let mut numbers = String::from("authorization { users: [\n");
    let mut rejected = Vec::new();
    let mut others = Vec::new();
    let mut counts = [0; 3];
    for (word, number) in bare_words().iter().zip(0..) {
        let parsed = parse("word.conf", &OneFile(&format!("word: {word}\n")));
        let kind = match parsed {
            Ok(document) => document.root.in_order()[0].1.value.kind(),
            // nats-server lets such numbers overflow, or drops them.
            Err(fault) if fault.to_string().contains("64-bit integer") => continue,
            Err(_) => "nothing",
        };
        match kind {
            "a text" => {
                texts.push_str(&format!("  k{number}: {word}\n"));
                counts[0] += 1;
            }
            "a whole number" => {
                let user = format!(
                    "{{ user: u{number}, permissions: {{ allow_responses: {{ max: {word} }}}}}}\n"
                );
                numbers.push_str(&user);
                counts[1] += 1;
            }
            "nothing" => {
                counts[2] += 1;
                rejected.push(word.clone());
            }
            // nats-server warns about timeouts of more than a minute.
            "a number with a fraction" if word.parse().is_ok_and(|number: f64| number < 60.0) => {
                others.push(format!("authorization {{ timeout: {word} }}\n"))
            }
            "a number with a fraction" => {}
            "a boolean" => others.push(format!("debug: {word}\n")),
            kind => panic!("{word} is {kind}"),
        }
    }
    texts.push_str("}\n");
    numbers.push_str("] }\n");
    assert!(counts.iter().all(|count| *count > 50), "{counts:?}");
    let folder = Path::new(env!("CARGO_TARGET_TMPDIR")).join("bare_words");
    fs::create_dir_all(&folder).expect("the folder is created");
    let verdict = |name: &str, text: &str| {
        let path = folder.join(name);
        fs::write(&path, text).expect("a file");
        checked(reference(), path.to_str().expect("a plain path"))
    };
    for (name, text) in [("texts.conf", &texts), ("numbers.conf", &numbers)] {
        let ours = parse(name, &OneFile(text)).expect("each by itself was sound");
        let (code, told) = verdict(name, text);
        assert_eq!(code, Some(0), "{told}");
        assert!(
            told.contains(&digest(&ours.root)),
            "{name} means something else: {told}"
        );
    }
    assert!(others.len() > 5, "{others:?}");
    for text in others.iter().step_by(others.len() / 40 + 1) {
        let ours = parse("other.conf", &OneFile(text)).expect("it was sound");
        let (_, told) = verdict("other.conf", text);
        assert!(told.contains(&digest(&ours.root)), "{text}: {told}");
    }
    for word in rejected.iter().step_by(rejected.len() / 60 + 1) {
        let (code, told) = verdict("refused.conf", &format!("server_name: {word}\n"));
        assert_eq!(code, Some(1), "{word}: {told}");
    }
}

#[test]
fn errors_contain_their_line() {
    let mut compared = 0;
    for file in files() {
        let path = folder().join(&file).with_extension("txt");
        let Ok(expected) = fs::read_to_string(&path) else {
            continue;
        };
        let (_, text) = checked(BROKER, &file);
        if std::env::var_os("UPDATE_EXPECTED").is_some() {
            fs::write(&path, &text).expect("a file that can be written");
        } else {
            assert_eq!(text, expected, "{file}");
        }
        compared += 1;
    }
    assert!(compared >= 30, "only {compared} texts");
}

#[test]
fn unreadable_files_have_nats_servers_errors() {
    for words in [
        &["-t"][..],
        &["-t", "-c", ""],
        &["-t", "-c", "nowhere.conf"],
        &["-c", "nowhere.conf"],
        &["-c", "/"],
    ] {
        let ours = run(BROKER, words);
        assert_eq!(ours.status.code(), Some(1), "{words:?}");
        let text = String::from_utf8_lossy(&ours.stderr).replace("trunkline: ", "nats-server: ");
        let theirs = run(reference(), words);
        assert_eq!(text, String::from_utf8_lossy(&theirs.stderr), "{words:?}");
    }
    let endless = run(BROKER, &["-t", "-c", "/dev/zero"]);
    let text = String::from_utf8_lossy(&endless.stderr).into_owned();
    assert!(
        text.contains("open /dev/zero: it is not a regular file"),
        "{text}"
    );
}

/// The tables between the two marks of the page are generated from the table of options.
#[test]
fn the_documentation_names_every_option() {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs/reference/configuration.md");
    let page = fs::read_to_string(&path).expect("the page exists");
    let (before, rest) = page.split_once(BEGIN).expect("a mark before the tables");
    let (tables, after) = rest.split_once(END).expect("a mark behind the tables");
    let made = format!("\n{}\n", trunkline::config::reference::reference());
    if std::env::var_os("UPDATE_EXPECTED").is_some() {
        let page = format!("{before}{BEGIN}{made}{END}{after}");
        fs::write(&path, page).expect("a page that can be written");
    } else {
        let hint = "UPDATE_EXPECTED=1 cargo test --test commands config_files:: writes it anew";
        assert_eq!(
            tables, made,
            "docs/reference/configuration.md is not current: {hint}"
        );
    }
}

/// Every block marked `conf` in the documentation passes `-t`, without a warning.
#[test]
fn examples_in_the_documentation_are_valid() {
    let folder = std::env::temp_dir().join(format!("trunkline-examples-{}", std::process::id()));
    fs::create_dir_all(&folder).expect("a folder for the examples");
    // The files that the examples mention.
    let certificates = self::folder().join("certificates");
    for (name, source) in [
        ("ca.pem", "authority.pem"),
        ("ca.crt", "authority.pem"),
        ("server.pem", "localhost.pem"),
        ("server-key.pem", "localhost.key.pem"),
    ] {
        fs::copy(certificates.join(source), folder.join(name)).expect("a copied certificate");
    }
    let private = fs::Permissions::from_mode(0o600);
    fs::set_permissions(folder.join("server-key.pem"), private).expect("a private key");
    for (name, text) in [
        ("limits.conf", "max_connections: 1000\n"),
        (
            "passwords.conf",
            "OPERATOR_PASSWORD: a, DEPLOY_PASSWORD: b, WEB_PASSWORD: c, WORKER_PASSWORD: d\n",
        ),
        ("token", "a-token"),
        ("users.conf", "users: [{ user: u, password: p }]\n"),
    ] {
        fs::write(folder.join(name), text).expect("a written file");
    }
    let owners = ["EDGE", "ANN", "BILLING", "WORKER", "D1", "D2"];
    let passwords = owners.map(|owner| (format!("{owner}_PASSWORD"), "a-password"));

    let mut examples = 0;
    let mut faults = Vec::new();
    for page in pages() {
        let text = fs::read_to_string(&page).expect("a readable page");
        for (line, example) in examples_of(&text) {
            examples += 1;
            let example = example.replace("/var/run/secrets/kubernetes.io/serviceaccount/", "");
            fs::write(folder.join("example.conf"), example).expect("a written example");
            let output = Command::new(BROKER)
                .args(["-t", "-c", "example.conf"])
                .current_dir(&folder)
                .envs(passwords.clone())
                .env("ARCHIVE_KEY", "a-key")
                .output()
                .expect("the broker runs");
            let text = String::from_utf8_lossy(&output.stderr);
            if !output.status.success() || text.contains("warning: ") {
                faults.push(format!("{}:{line}: {text}", page.display()));
            }
        }
    }
    fs::remove_dir_all(&folder).expect("a removed folder");
    assert!(faults.is_empty(), "{}", faults.join("\n"));
    assert!(examples > 5, "only {examples} examples");
}

/// The README, and the pages in `docs` and in its folders.
fn pages() -> Vec<PathBuf> {
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut pages = vec![root.join("README.md")];
    let mut folders = vec![root.join("docs")];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).expect("a folder of pages") {
            let path = entry.expect("an entry").path();
            if path.is_dir() {
                folders.push(path);
            } else if path.extension().is_some_and(|extension| extension == "md") {
                pages.push(path);
            }
        }
    }
    pages.sort();
    pages
}

/// The blocks marked `conf`, also those in lists, each with the number of its first line.
fn examples_of(page: &str) -> Vec<(usize, String)> {
    let mut examples = Vec::new();
    let mut lines = page.lines().enumerate();
    while let Some((number, line)) = lines.next() {
        if line.trim() == "```conf" {
            let block = lines.by_ref().map(|(_, line)| line);
            let block: Vec<&str> = block.take_while(|line| line.trim() != "```").collect();
            examples.push((number + 2, block.join("\n")));
        }
    }
    examples
}

#[test]
fn the_generated_tables_have_every_flag() {
    let tables = trunkline::config::reference::reference();
    for flag in trunkline::config::table::TABLE
        .iter()
        .flat_map(|row| row.flags)
    {
        assert!(tables.contains(&format!("-{flag}`")), "{flag}");
    }
}

/// `docs/operating/tls.md` explains each key that the tables of `docs/reference/configuration.md`
/// have for `tls`.
#[test]
fn the_page_about_tls_explains_every_key() {
    let docs = Path::new(env!("CARGO_MANIFEST_DIR")).join("docs");
    let page = |name| fs::read_to_string(docs.join(name)).expect("a readable page");
    let reference = page("reference/configuration.md");
    let explained = page("operating/tls.md");
    let (_, table) = reference
        .split_once("### TLS, in `tls`\n")
        .expect("a table of the keys of `tls`");
    let rows = table.lines().take_while(|line| !line.starts_with('#'));
    let keys: Vec<&str> = rows
        .filter_map(|row| row.strip_prefix("| `")?.split('`').next())
        .collect();
    assert!(keys.len() > 15, "{keys:?}");
    for key in keys {
        assert!(explained.contains(&format!("`{key}`")), "{key}");
    }
}

const BEGIN: &str =
    "<!-- Made from the table in src/configuration/config/table/mod.rs: do not edit. -->\n";
const END: &str = "<!-- End of what is made. -->\n";

/// The log of a server with these arguments until it is ready.
fn started(words: &[&str]) -> String {
    let mut child = Command::new(BROKER)
        .args(words)
        .current_dir(folder())
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the server starts");
    let log = BufReader::new(child.stderr.take().expect("a piped log"));
    let mut said = String::new();
    for line in log.lines().map_while(Result::ok) {
        said.push_str(&line);
        said.push('\n');
        if line.contains("Server is ready") {
            break;
        }
    }
    let _ = child.kill();
    let _ = child.wait();
    said
}

#[test]
fn flags_override_the_file_in_any_order() {
    for words in [
        &["-c", "running.conf", "-p", "-1", "-T=false"][..],
        &["-p", "-1", "-T=false", "-c", "running.conf"],
    ] {
        let said = started(words);
        assert!(said.contains("Server is ready"), "{said}");
        assert!(
            said.contains("[INF] Using configuration file: running.conf (sha256:"),
            "{said}"
        );
        assert!(said.contains("Name:     from-the-file"), "{said}");
        assert!(!said.contains("127.0.0.1:1\n"), "{said}");
        // The old format of durations causes a warning only.
        assert!(
            said.starts_with("running.conf:6:1: invalid use of field \"ping_interval\": "),
            "{said}"
        );
    }
}
