//! The project's own rules about its files: which folder of `src` may use which, who may touch the
//! operating system, and how files begin.
//!
//! The rules read text only; clippy checks what needs types. Each rule is a function from a file to
//! its faults, and `tidy/snippets.rs` tests it with a bad snippet. A fault says what to do.
//! Exceptions are in lists with reasons, and an exception that is no longer needed is a fault too.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

#[path = "tidy/reader.rs"]
mod reader;
#[path = "tidy/rooms.rs"]
mod rooms;
#[path = "tidy/snippets.rs"]
mod snippets;

use reader::{Source, names_after, words};
use rooms::{LINES, WITHIN_A_LINE};

// -------------------------------------------------------------------------------------------------
// The tables: what is allowed, and why.

/// A word that is allowed in some rooms only, with the reason.
struct Fence {
    word: &'static str,
    rooms: &'static [&'static str],
    why: &'static str,
}

const FENCES: &[Fence] = &[
    Fence {
        word: "glommio",
        rooms: &["runtime"],
        why: "upstream is dormant, so it must be replaceable: only `runtime` may depend on it",
    },
    Fence {
        word: "unsafe",
        rooms: &["runtime"],
        why: "only io_uring's memory needs it",
    },
    Fence {
        word: "async",
        rooms: &[
            "runtime",
            "supervisor",
            "monitor",
            "system",
            "lookup",
            "peering",
            "http",
        ],
        why: "turns do not await: a shard takes bytes and time and gives back effects",
    },
    Fence {
        word: "await",
        rooms: &[
            "runtime",
            "supervisor",
            "monitor",
            "system",
            "lookup",
            "peering",
            "http",
        ],
        why: "turns do not await: a shard takes bytes and time and gives back effects",
    },
    Fence {
        word: "TcpStream",
        rooms: &["logger", "runtime", "monitor", "http", "peering"],
        why: "the ring has the sockets of clients; HTTP servers, handshakes of routes and the log have their own",
    },
    Fence {
        word: "TcpListener",
        rooms: &["logger", "runtime", "monitor", "http", "peering"],
        why: "the ring has the sockets of clients; HTTP servers, handshakes of routes and the log have their own",
    },
    Fence {
        word: "std::fs",
        rooms: &["logger", "runtime"],
        why: "a file can block a whole shard; the log has a thread of its own",
    },
    Fence {
        word: "Instant::now",
        rooms: &["logger", "runtime"],
        why: "time is an argument (`base::clock::Now`), so that the simulator can own it",
    },
    Fence {
        word: "SystemTime::now",
        rooms: &["logger", "runtime"],
        why: "time is an argument (`base::clock::Now`), so that the simulator can own it",
    },
    Fence {
        word: "foldhash",
        rooms: &["base"],
        why: "its fixed seeds are public, so clients can make all keys of a table collide: use `base::keyed::Keyed`",
    },
    Fence {
        word: "DefaultHasher",
        rooms: &[],
        why: "its key is public: use `base::keyed::Keyed`",
    },
    Fence {
        word: "BuildHasherDefault",
        rooms: &[],
        why: "it makes hashers without a key: use `base::keyed::Keyed`",
    },
];

/// Exceptions to [`FENCES`].
const FENCE_EXCEPTIONS: &[(&str, &str, &str)] = &[
    (
        "src/server/supervisor/process_files.rs",
        "std::fs",
        "pid and ports file, written on the main thread, which may block",
    ),
    (
        "src/server/supervisor/signal_command.rs",
        "std::fs",
        "reads a pid file and /proc in a process that is not a broker",
    ),
    (
        "src/server/health.rs",
        "std::fs",
        "reads /proc and certificates in a process that is not a broker",
    ),
    (
        "src/server/health.rs",
        "TcpStream",
        "connects as a client, in a process that is not a broker",
    ),
    (
        "src/server/top/fetch.rs",
        "Instant::now",
        "rates need the time, and no shard runs in the process of `trunkline top`",
    ),
    (
        "src/server/top/fetch.rs",
        "std::fs",
        "reads certificates in a process that is not a broker",
    ),
    (
        "src/server/top/mod.rs",
        "std::fs",
        "writes the file of `-o`, in a process that is not a broker",
    ),
    (
        "tests/support/filter.rs",
        "unsafe",
        "installs a seccomp filter in a process that is about to become a server",
    ),
    (
        "tests/jetstream/disks/calls.rs",
        "unsafe",
        "supervises a server's system calls with seccomp, for which libc has the only functions",
    ),
    (
        "tests/jetstream/disks/full_disk.rs",
        "unsafe",
        "mounts a small disk in a namespace of the test's own thread",
    ),
    (
        "tests/clients/rust/src/server.rs",
        "unsafe",
        "signals its broker with kill(2); none of its dependencies has a safe function for that",
    ),
];

/// rustfmt does not wrap comments.
const COMMENT_COLUMNS: usize = 100;

/// Parts of the broker that the load generator may use: none of them decides whether a message
/// arrives.
const HARNESS_MAY_USE: &[&str] = &["protocol", "subject"];

/// Parts of the load generator that may use all of the broker, and why.
const HARNESS_EXCEPTIONS: &[(&str, &str)] = &[(
    "bench-harness/micro/",
    "they count instructions of the broker's parts, and do not check results",
)];

// -------------------------------------------------------------------------------------------------
// The rules.

type Faults = Vec<String>;

/// In `src`, `crate::X` and `super::…::X` point down only.
fn arrows(source: &Source) -> Faults {
    let Some(room) = source.room() else {
        return Faults::new();
    };
    let Some((line, why)) = line_of(room) else {
        return vec![format!(
            "{}: `{room}` is a new room: give it a place in LINES of tests/tidy/rooms.rs",
            source.path
        )];
    };
    let mut faults = Faults::new();
    for (number, used) in source.crate_uses() {
        let place = format!("{}:{number}", source.path);
        let Some((used_line, _)) = line_of(&used) else {
            faults.push(format!(
                "{place}: `{used}` has no place in LINES of tests/tidy/rooms.rs"
            ));
            continue;
        };
        let is_allowed = used == room
            || used_line < line
            || WITHIN_A_LINE
                .iter()
                .any(|(from, to, _)| *from == room && *to == used);
        if !is_allowed {
            faults.push(format!(
                "{place}: `{room}` must not use `{used}`: arrows point down only, and about `{room}`: {why}. \
                 Pass a value, or move the code up"
            ));
        }
    }
    faults
}

fn line_of(room: &str) -> Option<(usize, &'static str)> {
    LINES
        .iter()
        .enumerate()
        .find(|(_, (rooms, _))| rooms.contains(&room))
        .map(|(line, (_, why))| (line, *why))
}

/// The words of [`FENCES`] occur only in their rooms. `unsafe` is checked in all files, the others
/// in `src`.
fn fences(source: &Source) -> Faults {
    let mut faults = Faults::new();
    for fence in FENCES {
        if !source.path.starts_with("src/") && fence.word != "unsafe" {
            continue;
        }
        let is_inside = source
            .room()
            .is_some_and(|room| fence.rooms.contains(&room));
        let is_excepted = FENCE_EXCEPTIONS
            .iter()
            .any(|(path, word, _)| *path == source.path && *word == fence.word);
        if is_inside || is_excepted {
            continue;
        }
        for number in words(&source.code, fence.word) {
            faults.push(format!(
                "{}:{number}: `{}` belongs in the rooms {{{}}} only: {}",
                source.path,
                fence.word,
                fence.rooms.join(","),
                fence.why
            ));
        }
    }
    faults
}

/// The load generator uses no part of the broker that decides correctness.
fn harness_uses(source: &Source) -> Faults {
    let is_excepted = |(folder, _): &(&str, &str)| source.path.starts_with(folder);
    if HARNESS_EXCEPTIONS.iter().any(is_excepted) {
        return Faults::new();
    }
    let fault = |(number, used): (usize, String)| {
        format!(
            "{}:{number}: the harness must not use `trunkline::{used}`: the broker must not check itself",
            source.path
        )
    };
    uses_of_a_judge(source).into_iter().map(fault).collect()
}

/// Uses in a file of the load generator that [`HARNESS_MAY_USE`] does not allow, with their lines.
fn uses_of_a_judge(source: &Source) -> Vec<(usize, String)> {
    if !source.path.starts_with("bench-harness/") {
        return Vec::new();
    }
    let mut uses = names_after(&source.code, "trunkline");
    uses.retain(|(_, used)| !HARNESS_MAY_USE.contains(&used.as_str()));
    uses
}

/// Every file begins with a description.
fn opens_with_a_header(source: &Source) -> Faults {
    if source.text.starts_with("//!") {
        return Faults::new();
    }
    vec![format!(
        "{}: begins without `//!`: say what it does, which invariants hold, and what it does not do",
        source.path
    )]
}

/// Comments end at column [`COMMENT_COLUMNS`].
fn comment_widths(source: &Source) -> Faults {
    let mut faults = Faults::new();
    let lines = source.text.lines().zip(source.comments.lines()).zip(1..);
    for ((line, comment), number) in lines {
        if !comment.trim().is_empty() && line.chars().count() > COMMENT_COLUMNS {
            faults.push(format!(
                "{}:{number}: a comment goes beyond column {COMMENT_COLUMNS}",
                source.path
            ));
        }
    }
    faults
}

/// The imports at the top of a file are one block, which rustfmt sorts. Re-exports may be another
/// one.
fn imports_are_one_block(source: &Source) -> Faults {
    let mut faults = Faults::new();
    let mut lines = source.code.lines().zip(1..).peekable();
    while let Some((line, _)) = lines.next() {
        let is_end_of_use = line.ends_with(';') && (is_import(line) || line == "};");
        let is_blank = lines.peek().is_some_and(|(next, _)| next.trim().is_empty());
        if is_end_of_use && is_blank {
            lines.next();
            if let Some((next, number)) = lines.peek()
                && is_import(next)
            {
                faults.push(format!(
                    "{}:{number}: a blank line stands between imports: without it, rustfmt sorts them all",
                    source.path
                ));
            }
        }
    }
    faults
}

fn is_import(line: &str) -> bool {
    line.starts_with("use ")
}

/// No placeholder macro is left, and no test is ignored without a reason.
fn unfinished_code(source: &Source) -> Faults {
    let mut faults = Faults::new();
    for word in ["todo!", "unimplemented!", "dbg!"] {
        for number in words(&source.code, word) {
            faults.push(format!("{}:{number}: `{word}` is left behind", source.path));
        }
    }
    for (line, number) in source.code.lines().zip(1..) {
        let bare: String = line.chars().filter(|c| !c.is_whitespace()).collect();
        if bare.contains("#[ignore]") || bare.contains("#[ignore=\"\"]") {
            faults.push(format!(
                "{}:{number}: a test is ignored without a reason: `#[ignore = \"why, and who runs it\"]`",
                source.path
            ));
        }
    }
    faults
}

/// No reminder is left in a comment (Rust) or anywhere (other files).
fn notes_to_oneself(path: &str, text: &str) -> Faults {
    let mut faults = Faults::new();
    for word in [
        concat!("FIX", "ME"),
        concat!("TO", "DO"),
        concat!("XX", "X"),
    ] {
        for number in words(text, word) {
            faults.push(format!(
                "{path}:{number}: `{word}` is left behind: do it, or open an issue and say which"
            ));
        }
    }
    faults
}

/// Every `unsafe` has a reason: a block or an `impl` has `// SAFETY:` above it, a function has `#
/// Safety`.
fn unsafe_says_why(source: &Source) -> Faults {
    let code: Vec<&str> = source.code.lines().collect();
    let comments: Vec<&str> = source.comments.lines().collect();
    let mut faults = Faults::new();
    for number in words(&source.code, "unsafe") {
        let index = number - 1;
        let wanted = if code[index].contains("unsafe fn") {
            "# Safety"
        } else {
            "SAFETY:"
        };
        // Go up over the rest of the statement, a few lines at most, and then over one run of
        // comments.
        let mut above = index;
        let mut statement_lines = 0;
        while above > 0
            && comments[above - 1].trim().is_empty()
            && statement_lines < 3
            && !code[above - 1].trim_end().ends_with([';', '}'])
        {
            above -= 1;
            statement_lines += 1;
        }
        let run = (0..above)
            .rev()
            .take_while(|line| !comments[*line].trim().is_empty())
            .any(|line| comments[line].contains(wanted));
        if !run {
            faults.push(format!(
                "{}:{number}: `unsafe` without `{wanted}` above: say why it is sound",
                source.path
            ));
        }
    }
    faults
}

/// No file contains a path that exists on one machine only.
fn paths_of_one_machine(path: &str, text: &str) -> Faults {
    let mut faults = Faults::new();
    for home in [
        concat!("/ro", "ot/"),
        concat!("/ho", "me/"),
        concat!("/wo", "rk/"),
    ] {
        for (line, number) in text.lines().zip(1..) {
            let stands_first = |at: usize| {
                let before = line[..at].chars().next_back();
                !before.is_some_and(|c| c.is_alphanumeric() || "._-~}/)".contains(c))
            };
            if line.match_indices(home).any(|(at, _)| stands_first(at)) {
                faults.push(format!(
                    "{path}:{number}: `{home}…` is a place on one machine; the repository must work in any clone"
                ));
            }
        }
    }
    faults
}

/// The README of docs/decisions links every page there.
fn decisions_are_listed(readme: &str, pages: &[&str]) -> Faults {
    let fault = |page: &&str| {
        format!("docs/decisions/README.md: {page} is not listed, so readers will not find it")
    };
    pages
        .iter()
        .filter(|page| !readme.contains(&format!("({page})")))
        .map(fault)
        .collect()
}

/// The table at the root of a crate describes each of its rooms.
fn rooms_are_explained(lib: &Source) -> Faults {
    let mut faults = Faults::new();
    for line in lib.code.lines() {
        let Some(room) = line.trim().strip_prefix("pub mod ") else {
            continue;
        };
        let room = room.trim_end_matches(';');
        if !lib.comments.contains(&format!("| [`{room}`]")) {
            faults.push(format!(
                "{}: `{room}` is missing from the table of rooms in the header",
                lib.path
            ));
        }
    }
    faults
}

/// Finds exceptions that are no longer needed.
fn idle_exceptions(sources: &[Source]) -> Faults {
    let find = |path: &str| sources.iter().find(|source| source.path == path);
    let mut faults = Faults::new();
    for (path, word, _) in FENCE_EXCEPTIONS {
        if find(path).is_none_or(|source| words(&source.code, word).is_empty()) {
            faults.push(format!(
                "tests/tidy.rs: {path} does not use `{word}`: take it off FENCE_EXCEPTIONS"
            ));
        }
    }
    for (folder, _) in HARNESS_EXCEPTIONS {
        let needs_it = |source: &Source| {
            source.path.starts_with(folder) && !uses_of_a_judge(source).is_empty()
        };
        if !sources.iter().any(needs_it) {
            faults.push(format!(
                "tests/tidy.rs: {folder} needs no exception: take it off \
                 HARNESS_EXCEPTIONS"
            ));
        }
    }
    faults
}

// -------------------------------------------------------------------------------------------------
// The rules on the repository.

#[test]
fn rooms_use_only_rooms_below() {
    hold(rust_faults(arrows));
}

#[test]
fn system_calls_stay_in_their_rooms() {
    hold(rust_faults(fences));
}

#[test]
fn the_harness_uses_nothing_that_decides_correctness() {
    hold(rust_faults(harness_uses));
}

#[test]
fn every_file_opens_with_a_header() {
    hold(rust_faults(opens_with_a_header));
}

#[test]
fn comments_fit_the_page() {
    hold(rust_faults(comment_widths));
}

#[test]
fn imports_have_one_style() {
    hold(rust_faults(imports_are_one_block));
}

#[test]
fn nothing_unfinished_is_left() {
    let mut faults = rust_faults(unfinished_code);
    faults.extend(rust_faults(|source| {
        notes_to_oneself(&source.path, &source.comments)
    }));
    for (path, text) in texts() {
        // The checksums of a lock file may contain any letters.
        let is_lock = path.ends_with(".lock") || path.ends_with("package-lock.json");
        if !path.ends_with(".rs") && !is_lock {
            faults.extend(notes_to_oneself(&path, &text));
        }
    }
    hold(faults);
}

#[test]
fn every_unsafe_says_why_it_is_sound() {
    hold(rust_faults(unsafe_says_why));
}

#[test]
fn no_file_names_a_place_on_one_machine() {
    let faults = texts()
        .iter()
        .flat_map(|(path, text)| paths_of_one_machine(path, text))
        .collect();
    hold(faults);
}

#[test]
fn every_decision_is_listed() {
    let paths = paths();
    let pages: Vec<&str> = paths
        .iter()
        .filter_map(|path| path.strip_prefix("docs/decisions/"))
        .filter(|page| *page != "README.md" && page.ends_with(".md"))
        .collect();
    assert!(!pages.is_empty(), "docs/decisions has no pages");
    hold(decisions_are_listed(
        &read("docs/decisions/README.md"),
        &pages,
    ));
}

#[test]
fn every_room_is_explained() {
    hold(rust_faults(|source| {
        match source.path.starts_with("src/") && source.room().is_none() {
            true => rooms_are_explained(source),
            false => Faults::new(),
        }
    }));
}

#[test]
fn every_exception_is_needed() {
    hold(idle_exceptions(&sources()));
}

fn hold(faults: Faults) {
    assert!(
        faults.is_empty(),
        "{} faults:\n{}",
        faults.len(),
        faults.join("\n")
    );
}

fn rust_faults(rule: impl Fn(&Source) -> Faults) -> Faults {
    let sources = sources();
    assert!(sources.len() > 20, "only {} files found", sources.len());
    sources.iter().flat_map(rule).collect()
}

fn sources() -> Vec<Source> {
    let is_rust = |path: &String| path.ends_with(".rs");
    paths()
        .into_iter()
        .filter(is_rust)
        .map(|path| Source::new(&path, &read(&path)))
        .collect()
}

/// All files that are text, with their paths.
fn texts() -> Vec<(String, String)> {
    paths()
        .into_iter()
        .filter_map(|path| {
            let text = String::from_utf8(fs::read(root().join(&path)).ok()?).ok()?;
            Some((path, text))
        })
        .collect()
}

fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The paths of the repository's files: those that git knows or would add. Without git, all files
/// except build results.
fn paths() -> Vec<String> {
    let listed = paths_by_git().unwrap_or_default();
    // In an unpacked archive, git may find another repository around it.
    let mut paths = if listed.iter().any(|path| path == "Cargo.toml") {
        listed
    } else {
        let mut found = Vec::new();
        walk(root(), &mut found);
        found
    };
    // git still lists files that were deleted since the last commit.
    paths.retain(|path| root().join(path).is_file());
    paths.sort();
    paths.dedup();
    paths
}

fn paths_by_git() -> Option<Vec<String>> {
    let output = Command::new("git")
        .args([
            "ls-files",
            "-z",
            "--cached",
            "--others",
            "--exclude-standard",
        ])
        .current_dir(root())
        .output()
        .ok()?;
    let text = String::from_utf8(output.stdout).ok()?;
    let names = text.split('\0').filter(|name| !name.is_empty());
    output
        .status
        .success()
        .then(|| names.map(str::to_owned).collect())
}

fn walk(folder: &Path, found: &mut Vec<String>) {
    const BUILT: &[&str] = &[
        "target",
        ".git",
        "node_modules",
        ".venv",
        "artifacts",
        "corpus",
        "__pycache__",
    ];
    let entries = fs::read_dir(folder).unwrap_or_else(|error| panic!("{folder:?}: {error}"));
    for path in entries.filter_map(|entry| Some(entry.ok()?.path())) {
        let name = path
            .file_name()
            .and_then(|name| name.to_str())
            .unwrap_or_default();
        if path.is_dir() {
            if !BUILT.contains(&name) {
                walk(&path, found);
            }
        } else if let Some(text) = relative(&path) {
            found.push(text);
        }
    }
}

fn relative(path: &Path) -> Option<String> {
    let relative: PathBuf = path.strip_prefix(root()).ok()?.into();
    relative.to_str().map(str::to_owned)
}
