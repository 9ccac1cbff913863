//! Tests the rules of `tests/tidy.rs` with snippets that break them.

use super::fences::{FENCE_EXCEPTIONS, HARNESS_EXCEPTIONS};
use super::*;

fn source(path: &str, text: &str) -> Source {
    Source::new(path, text)
}

#[track_caller]
fn assert_found(faults: &[String], expected: &[&str]) {
    assert_eq!(faults.len(), expected.len(), "{faults:#?}");
    for (fault, part) in faults.iter().zip(expected) {
        assert!(fault.contains(part), "{fault} does not mention {part}");
    }
}

fn arrows_of(path: &str, text: &str) -> Faults {
    arrows(&[source(path, text)])
}

#[test]
fn arrows_that_point_up_are_found() {
    let upward = "use crate::host::Gate;\nuse crate::config::Storage;\n";
    assert_found(
        &arrows_of("src/jetstream/stream/mod.rs", upward),
        &["mod.rs:1: `stream` must not use `host`"],
    );
    let grouped = "use crate::{\n    lookup::{self, tls as t},\n    supervisor::{a, b},\n    peering::*,\n};\n";
    assert_found(
        &arrows_of("src/server/system/mod.rs", grouped),
        &["rs:3: `system` must not use `supervisor`"],
    );
    let in_passing = "fn f() -> crate::supervisor::Broker { todo }\n";
    assert_found(
        &arrows_of("src/server/peering/leaf.rs", in_passing),
        &["`supervisor`"],
    );
    let around = "use super::super::router::Router;\nuse super::services;\n";
    assert_found(
        &arrows_of("src/routing/interest/trie/mod.rs", around),
        &["`router`"],
    );
    assert_found(&arrows_of("src/server/parlour/mod.rs", ""), &["new room"]);
}

#[test]
fn rooms_of_one_level_do_not_use_each_other() {
    assert_found(
        &arrows_of("src/api/advisory/mod.rs", "use super::backup;"),
        &["`backup`"],
    );
}

#[test]
fn each_crate_has_its_own_order() {
    let text = "use crate::account::Accounts;\nuse crate::free_space::Claim;\n";
    assert_found(&arrows_of("src/routing/interest/mod.rs", text), &[]);
    assert_found(
        &arrows_of("src/jetstream/interest.rs", text),
        &["`free_space`"],
    );
    assert_found(&arrows_of("src/stan/interest.rs", text), &[]);
}

#[test]
fn an_arrow_through_a_re_export_is_found() {
    let files = [
        source(
            "src/log/lib.rs",
            "pub use log::Log;\npub struct Sequence;\n",
        ),
        source("src/log/files/mod.rs", "use crate::{Log, Sequence};\n"),
    ];
    assert_found(&arrows(&files), &["`files` must not use `log`"]);
}

#[test]
fn comments_and_strings_are_no_uses() {
    let quoted = "// use crate::supervisor;\n/* crate::system */\nconst A: &str = \"crate::system\";\n\
                  const B: &str = r#\"crate::\"system\"#;\nconst C: char = '\"'; // crate::system\n";
    assert_found(&arrows_of("src/server/lookup/mod.rs", quoted), &[]);
}

#[test]
fn super_begins_at_the_module_within_the_file() {
    let text = "mod tests {\n    use super::super::supervisor;\n}\nuse super::super::system;\n";
    assert_found(&arrows_of("src/server/lookup/tls.rs", text), &["`system`"]);
}

#[test]
fn folders_that_import_each_other_are_found() {
    let cycle = |path: &str| {
        folders_in_a_cycle(&[
            source("src/disk/a/b/one.rs", "use crate::a::{c::Two, d};\n"),
            source("src/disk/a/c/two.rs", ""),
            source(path, "\nuse super::super::b::One;\n"),
        ])
    };
    assert_found(
        &cycle("src/disk/a/c/back.rs"),
        &["one.rs:1 and src/disk/a/c/back.rs:2: `disk/a/b` and `disk/a/c`"],
    );
    assert_found(&cycle("src/disk/a/c/tests.rs"), &[]);
    assert_found(&cycle("src/disk/a/e/back.rs"), &[]);
    assert_found(&cycle("src/os/a/c/back.rs"), &[]);
}

#[test]
fn words_beyond_their_fence_are_found() {
    let text = "use glommio::Task;\nasync fn f() { g().await }\nlet now = Instant::now();\nuse std::{fs, io};\n\
                let s: TcpStream;\nlet l: UnixListener;\nlet t = SystemTime::now();\nunsafe { x() }\n\
                use foldhash::fast::RandomState;\nlet h = DefaultHasher::new();\ntype B = BuildHasherDefault<H>;\n";
    let assert_fenced = |path: &str, expected: &[&str]| {
        let hashers = ["foldhash", "DefaultHasher", "BuildHasherDefault"];
        assert_found(&fences(&source(path, text)), &[expected, &hashers].concat());
    };
    assert_fenced(
        "src/shards/shard/mod.rs",
        &[
            "glommio",
            "unsafe",
            "async",
            "await",
            "TcpStream",
            "UnixListener",
            "std::fs",
            "Instant::now",
            "SystemTime::now",
        ],
    );
    assert_fenced("src/disk/work.rs", &["glommio", "unsafe"]);
    assert_fenced("src/commands/top/mod.rs", &["glommio", "unsafe"]);
    assert_fenced("src/os/machine/memory.rs", &["glommio"]);
    assert_fenced("src/runtime/pump/mod.rs", &["std::fs"]);
    assert_found(&fences(&source("tests/sim.rs", text)), &["unsafe"]);
    assert_found(
        &fences(&source("src/log/lib.rs", "#![deny(unsafe_code)]")),
        &[],
    );
}

#[test]
fn a_harness_that_borrows_a_judge_is_found() {
    let text = "use trunkline::protocol::op;\nuse trunkline::router::Router;\n\
                use trunkline::log::testing;\nuse trunkline_log::testing;\nuse trunkline_base::subject;\n";
    for path in ["bench-harness/src/lib.rs", "bench-harness/src/micro/a.rs"] {
        assert_found(
            &harness_uses(&source(path, text)),
            &["rs:2", "rs:3", "rs:4"],
        );
    }
    assert_found(
        &harness_uses(&source("bench-harness/micro/router.rs", text)),
        &[],
    );
}

#[test]
fn a_missing_header_is_found() {
    assert_found(
        &opens_with_a_header(&source("src/a.rs", "use std::fmt;\n")),
        &["begins without"],
    );
    assert_found(&opens_with_a_header(&source("src/a.rs", "//! A.\n")), &[]);
}

#[test]
fn a_wide_comment_is_found() {
    let long = format!("let a = 1;\n// {}\n// {}\n", "é".repeat(97), "é".repeat(98));
    assert_found(&comment_widths(&source("src/a.rs", &long)), &["rs:3"]);
}

#[test]
fn imports_in_two_blocks_are_found() {
    let text = "use a::{\n    b,\n};\n\nuse c;\nuse d;\n\npub(super) use f;\n\nmod e;\n";
    assert_found(&imports_are_one_block(&source("src/a.rs", text)), &["rs:5"]);
}

#[test]
fn unfinished_code_is_found() {
    let text = "fn a() { todo!() }\nfn b() { unimplemented!() }\nfn c() { dbg!(1); }\n#[ignore]\n#[ignore = \"\"]\n\
                #[ignore = \"takes an hour; nightly runs it\"]\n// todo! is a macro\n";
    assert_found(
        &unfinished_code(&source("src/a.rs", text)),
        &["todo!", "unimplemented!", "dbg!", "rs:4", "rs:5"],
    );
    let note = concat!("# TO", "DO: later\nmktemp aXX", "XXXX\n");
    assert_found(&notes_to_oneself("a.sh", note), &["a.sh:1"]);
}

#[test]
fn an_unsafe_without_a_reason_is_found() {
    let bare = "let a = unsafe { b() };\n";
    assert_found(
        &unsafe_says_why(&source("src/runtime/a.rs", bare)),
        &["rs:1"],
    );
    let other = "// SAFETY: fine.\nlet a = unsafe { b() };\nlet c = unsafe { d() };\n";
    assert_found(
        &unsafe_says_why(&source("src/runtime/a.rs", other)),
        &["rs:3"],
    );
    let spread =
        "// SAFETY: b outlives the call,\n// and so does c.\nlet a =\n    unsafe { b() };\n";
    assert_found(&unsafe_says_why(&source("src/runtime/a.rs", spread)), &[]);
    let function =
        "/// Does it.\nunsafe fn f() {}\n/// # Safety\n/// Never twice.\npub unsafe fn g() {}\n";
    assert_found(
        &unsafe_says_why(&source("src/runtime/a.rs", function)),
        &["rs:2"],
    );
}

#[test]
fn a_path_of_one_machine_is_found() {
    let text = concat!(
        "see /ho",
        "me/ann/x\nhttps://example.org/ho",
        "me/\n\"/wo",
        "rk/x\"\ncd ~/wo",
        "rk/\n"
    );
    assert_found(&paths_of_one_machine("a.md", text), &["a.md:1", "a.md:3"]);
}

#[test]
fn an_unlisted_decision_is_found() {
    let readme = "| [0001](0001-a.md) | A |\n";
    assert_found(
        &decisions_are_listed(readme, &["0001-a.md", "0002-b.md"]),
        &["0002-b.md"],
    );
}

#[test]
fn an_unexplained_room_is_found() {
    let lib = "//! | [`auth`], `links` | a |\n//! `lanes`\npub mod auth;\nmod lanes;\nmod links;\nmod tests;\n";
    assert_found(
        &rooms_are_explained(&source("src/routing/lib.rs", lib)),
        &["`lanes`"],
    );
}

#[test]
fn unneeded_exceptions_are_found() {
    assert_eq!(
        idle_exceptions(&[]).len(),
        FENCE_EXCEPTIONS.len() + HARNESS_EXCEPTIONS.len()
    );
}

#[test]
fn a_room_that_is_gone_is_found() {
    let mut faults = idle_rooms(&[source("src/shards/session/mod.rs", "")]);
    faults.retain(|fault| fault.contains("`shards`"));
    assert_found(
        &faults,
        &["`grants`", "`message`", "`account_loader`", "`shard`"],
    );
}

#[test]
fn invariants_that_may_forget_a_field_are_found() {
    let faults = |body: &str| {
        let text = format!("fn check_invariants(&self) {{ {body} }}");
        style::unnamed_fields(&source("src/log/a.rs", &text))
    };
    assert_found(&faults("let Self { a, b: _ } = self;"), &[]);
    assert_found(&faults("let Self { a, .. } = self;"), &["without `..`"]);
    assert_found(&faults("assert!(self.a);"), &["must begin"]);
}

#[test]
fn a_close_or_a_drop_without_a_failure_is_found() {
    let faults_of = |text| failures::silent_ends(&source("src/shards/session/a.rs", text));
    assert_found(
        &faults_of("Gone => Err(CloseReason::ClientClosed),\n"),
        &["a.rs:1: `CloseReason::ClientClosed` is silent"],
    );
    assert_found(&faults_of("dropped_no_interest += 1;\n"), &["is silent"]);
    for good in [
        "dropped_no_interest += 1;\npeer.record_failure(failure, context);\n",
        "// No failure: it has left.\nCloseReason::ClientClosed\n",
        "CloseReason::ClientClosed => 1000,\n",
        "CloseReason::ReadError\n    | Other => 1001,\n",
    ] {
        assert_found(&faults_of(good), &[]);
    }
}

#[test]
fn needless_patterns_are_found() {
    let faults = |text: &str| style::needless_patterns(&source("src/log/a.rs", text));
    assert_found(&faults("let (a, b) = (f(x), y);"), &["one `let`"]);
    assert_found(&faults("let [a, b] =\n    [x, y];"), &["one `let`"]);
    assert_found(
        &faults("fn f([a, b]: [u8; 2]) {}"),
        &["separate parameters"],
    );
    assert_found(&faults("fn f(\n(a, b): (u8, u8),\n) {}"), &["separate"]);
    assert_found(&faults("let (a, b) = (x.y).split_at(1);"), &[]);
    assert_found(&faults("let [a, b] = [x, y].map(f);"), &[]);
    assert_found(&faults("fn f() { g(|(a, b): (u8, u8)| a); }"), &[]);
}
