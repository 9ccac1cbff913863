//! Lists and reads the files of the repository.

use super::reader::Source;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

/// All Rust files.
pub(crate) fn sources() -> Vec<Source> {
    let is_rust = |path: &String| path.ends_with(".rs");
    let sources: Vec<Source> = paths()
        .into_iter()
        .filter(is_rust)
        .map(|path| Source::new(&path, &read(&path)))
        .collect();
    assert!(sources.len() > 20, "only {} files found", sources.len());
    sources
}

/// All files that are text, with their paths.
pub(crate) fn texts() -> Vec<(String, String)> {
    paths()
        .into_iter()
        .filter_map(|path| {
            let text = String::from_utf8(fs::read(root().join(&path)).ok()?).ok()?;
            Some((path, text))
        })
        .collect()
}

pub(crate) fn read(path: &str) -> String {
    fs::read_to_string(root().join(path)).unwrap_or_else(|error| panic!("{path}: {error}"))
}

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// The paths of the repository's files: those that git knows or would add. Without git, all files
/// except build results.
pub(crate) fn paths() -> Vec<String> {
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
