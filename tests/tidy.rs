//! The project's own rules about its files: which module of `src` may use which, who may touch the
//! operating system, and how files begin. This file applies them to the repository.
//!
//! The rules read text only; clippy checks what needs types. Each rule is a function from files to
//! their faults, and a fault says what to do. Exceptions are in lists with reasons, and an
//! exception that is no longer needed is a fault too.
//!
//! | file of `tidy/` | what is in it |
//! |---|---|
//! | `rooms` | the order of the modules in each crate, and the rules about imports |
//! | `fences` | where files, sockets, clocks and `unsafe` may be used |
//! | `failures` | closes, drops and refusals are counted |
//! | `style` | headers, comments, and things left behind |
//! | `snippets` | a bad snippet for each rule |
//! | `reader` | separates code from comments and strings, and finds paths |
//! | `repository` | lists and reads the files |

#[path = "tidy/failures.rs"]
mod failures;
#[path = "tidy/fences.rs"]
mod fences;
#[path = "tidy/reader.rs"]
mod reader;
#[path = "tidy/repository.rs"]
mod repository;
#[path = "tidy/rooms.rs"]
mod rooms;
#[path = "tidy/snippets.rs"]
mod snippets;
#[path = "tidy/style.rs"]
mod style;

use fences::{fences, harness_uses, idle_exceptions};
use reader::Source;
use repository::{paths, read, sources, texts};
use rooms::{arrows, folders_in_a_cycle, idle_rooms, rooms_are_explained};
use style::{
    comment_widths, decisions_are_listed, imports_are_one_block, notes_to_oneself,
    opens_with_a_header, paths_of_one_machine, unfinished_code, unsafe_says_why,
};

type Faults = Vec<String>;

#[test]
fn rooms_use_only_rooms_below() {
    hold(arrows(&sources()));
}

#[test]
fn sibling_folders_do_not_import_each_other() {
    hold(folders_in_a_cycle(&sources()));
}

#[test]
fn system_calls_stay_behind_their_fences() {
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

/// The files directly in `tests` are programs, which cargo finds by these names.
#[test]
fn a_module_with_a_folder_is_its_mod_rs() {
    let all = sources();
    let folders: std::collections::BTreeSet<&str> = (all.iter())
        .filter_map(|it| Some(it.path.rsplit_once('/')?.0))
        .collect();
    let beside = (all.iter().filter(|it| it.path.matches('/').count() > 1))
        .filter(|it| folders.contains(it.path.trim_end_matches(".rs")));
    hold(
        beside
            .map(|it| format!("{}: move it to mod.rs in its folder", it.path))
            .collect(),
    );
}

#[test]
fn imports_have_one_style() {
    hold(rust_faults(imports_are_one_block));
}

#[test]
fn bindings_and_parameters_are_plain() {
    hold(rust_faults(style::needless_patterns));
}

#[test]
fn invariants_name_each_field() {
    hold(rust_faults(style::unnamed_fields));
}

#[test]
fn no_work_ends_without_a_failure() {
    hold(rust_faults(failures::silent_ends));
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
    hold(rust_faults(rooms_are_explained));
}

#[test]
fn every_exception_is_needed() {
    let sources = sources();
    hold(
        [
            idle_exceptions(&sources),
            idle_rooms(&sources),
            failures::idle_ends(&sources),
        ]
        .concat(),
    );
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
    sources().iter().flat_map(rule).collect()
}
