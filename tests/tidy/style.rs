//! The rules about the text of a file: headers, comments, imports, and things left behind.

use super::Faults;
use super::reader::{Source, words};

/// rustfmt does not wrap comments.
const COMMENT_COLUMNS: usize = 100;

/// Every file begins with a description.
pub(crate) fn opens_with_a_header(source: &Source) -> Faults {
    if source.text.starts_with("//!") {
        return Faults::new();
    }
    vec![format!(
        "{}: begins without `//!`: say what it does, which invariants hold, and what it does not do",
        source.path
    )]
}

/// Comments end at column [`COMMENT_COLUMNS`].
pub(crate) fn comment_widths(source: &Source) -> Faults {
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
pub(crate) fn imports_are_one_block(source: &Source) -> Faults {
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
pub(crate) fn unfinished_code(source: &Source) -> Faults {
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
pub(crate) fn notes_to_oneself(path: &str, text: &str) -> Faults {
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
pub(crate) fn unsafe_says_why(source: &Source) -> Faults {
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
pub(crate) fn paths_of_one_machine(path: &str, text: &str) -> Faults {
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
pub(crate) fn decisions_are_listed(readme: &str, pages: &[&str]) -> Faults {
    let fault = |page: &&str| {
        format!("docs/decisions/README.md: {page} is not listed, so readers will not find it")
    };
    pages
        .iter()
        .filter(|page| !readme.contains(&format!("({page})")))
        .map(fault)
        .collect()
}

/// Each `check_invariants` in `src` begins by destructuring `self` without `..`, so that a new
/// field does not compile until it has its rule.
pub(crate) fn unnamed_fields(source: &Source) -> Faults {
    let functions = source.code.split("fn check_invariants").skip(1);
    let bodies = functions
        .filter_map(|rest| rest.split_once('{'))
        .map(|(_, body)| body.trim_start());
    let names_all = |body: &str| {
        let pattern = body
            .strip_prefix("let ")
            .and_then(|it| it.split_once("} = self;"));
        pattern.is_some_and(|(fields, _)| !fields.contains("..") && !fields.contains(';'))
    };
    let faulty = bodies.filter(|body| !body.starts_with('}') && !names_all(body));
    let text = "`check_invariants` must begin with `let Self { … } = self;`, without `..`";
    let is_product = source.path.starts_with("src/") && !source.module().contains(&"tests");
    faulty
        .filter(|_| is_product)
        .map(|_| format!("{}: {text}", source.path))
        .collect()
}

/// Values that only share a statement get a `let` each, and function parameters have plain names.
/// Clippy has no lint for either.
pub(crate) fn needless_patterns(source: &Source) -> Faults {
    let mut faults = Faults::new();
    let mut lines = source.code.lines().map(str::trim).zip(1..).peekable();
    while let Some((line, number)) = lines.next() {
        let next = lines.peek().map_or("", |(next, _)| next);
        if binds_a_literal(line, next) {
            faults.push(format!(
                "{}:{number}: write one `let` for each value",
                source.path
            ));
        }
    }
    for (start, _) in source.code.match_indices("fn ") {
        let signature = source.code[start..].split('{').next().unwrap_or_default();
        let signature = signature.split(";\n").next().unwrap_or_default();
        if ["): (", "]: ["].iter().any(|it| signature.contains(it)) {
            let number = source.code[..start].matches('\n').count() + 1;
            faults.push(format!(
                "{}:{number}: pass separate parameters or a struct, instead of a pattern",
                source.path
            ));
        }
    }
    faults
}

/// Whether the line starts a statement like `let (a, b) = (x, y);`.
fn binds_a_literal(line: &str, next: &str) -> bool {
    let Some((pattern, value)) = line.strip_prefix("let ").and_then(|it| it.split_once(" ="))
    else {
        return false;
    };
    let value = if value.is_empty() { next } else { value.trim() };
    let brackets = [('(', ')'), ('[', ']')];
    brackets.into_iter().any(|(open, close)| {
        let is_literal = value == "(" || closes_at_the_end(value, open, close);
        pattern.starts_with(open) && value.starts_with(open) && is_literal
    })
}

/// Whether only a semicolon follows the bracket that closes the first one.
fn closes_at_the_end(value: &str, open: char, close: char) -> bool {
    let mut depth = 0;
    let end = value.find(|c| {
        depth += i32::from(c == open) - i32::from(c == close);
        depth == 0
    });
    end.is_some_and(|end| value[end..].strip_prefix(close) == Some(";"))
}
