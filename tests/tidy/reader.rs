//! A small reader of Rust for the rules of `tests/tidy.rs`: it separates code, comments and
//! strings.
//!
//! Line numbers stay the same, so that a fault can name its line. It does not parse Rust, so it
//! misses names that macros build; clippy sees those.

/// A source file, separated into code and comments.
pub(crate) struct Source {
    /// The path from the repository's root.
    pub(crate) path: String,
    pub(crate) text: String,
    /// The text, with spaces in place of comments and the contents of strings.
    pub(crate) code: String,
    /// The text, with spaces in place of everything but comments.
    pub(crate) comments: String,
}

impl Source {
    pub(crate) fn new(path: &str, text: &str) -> Source {
        let (code, comments) = split(text);
        Source {
            path: path.to_owned(),
            text: text.to_owned(),
            code,
            comments,
        }
    }

    /// The file's folder in its crate of `src`. `None` for the root of a crate, and for files
    /// elsewhere. JetStream is one room, and a crate of its own.
    pub(crate) fn room(&self) -> Option<&str> {
        let (package, rest) = self.path.strip_prefix("src/")?.split_once('/')?;
        match package {
            "jetstream" => Some(package),
            _ => rest.split_once('/').map(|(room, _)| room),
        }
    }

    /// Rooms of its own crate that the file uses, with the line: `crate::X`, `crate::{X, Y}`, and
    /// `super::X` if it leaves the room. The compiler checks the arrows between crates.
    pub(crate) fn crate_uses(&self) -> Vec<(usize, String)> {
        if self.room() == Some("jetstream") {
            return Vec::new();
        }
        let mut uses = names_after(&self.code, "crate");
        for (number, supers, name) in super_paths(&self.code) {
            if supers >= self.depth_at(number) {
                uses.push((number, name));
            }
        }
        uses
    }

    /// The number of `super` that lead from a line to the root of the crate.
    fn depth_at(&self, number: usize) -> usize {
        let folders = self.path.matches('/').count() - 1;
        let is_root_of_folder = self.path.ends_with("/mod.rs");
        let is_in_tests = self.tests_begin().is_some_and(|begin| number > begin);
        folders - usize::from(is_root_of_folder) + usize::from(is_in_tests)
    }

    /// The line of the `tests` module at the end of the file.
    fn tests_begin(&self) -> Option<usize> {
        let mut lines = self.code.lines().zip(1..);
        while let Some((line, number)) = lines.next() {
            if line == "#[cfg(test)]" {
                let (next, _) = lines.next()?;
                if next.ends_with("mod tests {") {
                    return Some(number);
                }
            }
        }
        None
    }
}

/// Lines that contain `word` as a whole word.
pub(crate) fn words(text: &str, word: &str) -> Vec<usize> {
    let has = |line: &str| {
        line.match_indices(word).any(|(at, _)| {
            let before = line[..at].chars().next_back();
            let after = line[at + word.len()..].chars().next();
            !before.is_some_and(is_name) && !after.is_some_and(is_name)
        })
    };
    let lines = text.lines().zip(1..);
    lines
        .filter(|(line, _)| has(line))
        .map(|(_, number)| number)
        .collect()
}

/// The names that follow `root::`, also in `root::{a::b, c}`, with their lines.
pub(crate) fn names_after(code: &str, root: &str) -> Vec<(usize, String)> {
    let mut names = Vec::new();
    let needle = format!("{root}::");
    for (at, _) in code.match_indices(&needle) {
        // `my_crate::` and `$crate::` are something else.
        if code[..at]
            .chars()
            .next_back()
            .is_some_and(|c| is_name(c) || c == ':')
        {
            continue;
        }
        push_names(code, at + needle.len(), &mut names);
    }
    names
}

/// Adds the name at `at`, or the names in the braces there.
fn push_names(code: &str, at: usize, names: &mut Vec<(usize, String)>) {
    let mut add = |at: usize| {
        let name: String = code[at..].chars().take_while(|c| is_name(*c)).collect();
        if !name.is_empty() {
            names.push((line_number(code, at), name));
        }
    };
    if !code[at..].starts_with('{') {
        return add(at);
    }
    let (mut depth, mut is_expected) = (0, false);
    for (offset, c) in code[at..].char_indices() {
        match c {
            '{' => {
                depth += 1;
                is_expected = depth == 1;
            }
            '}' if depth == 1 => return,
            '}' => depth -= 1,
            ',' => is_expected = depth == 1,
            c if is_expected && is_name(c) => {
                add(at + offset);
                is_expected = false;
            }
            _ => {}
        }
    }
}

/// Paths that begin with `super::`: the line, the number of `super`, and the name after them.
fn super_paths(code: &str) -> Vec<(usize, usize, String)> {
    let mut paths = Vec::new();
    for (at, _) in code.match_indices("super::") {
        if code[..at]
            .chars()
            .next_back()
            .is_some_and(|c| is_name(c) || c == ':')
        {
            continue;
        }
        let (mut supers, mut end) = (0, at);
        while code[end..].starts_with("super::") {
            supers += 1;
            end += "super::".len();
        }
        let mut names = Vec::new();
        push_names(code, end, &mut names);
        paths.extend(
            names
                .into_iter()
                .map(|(number, name)| (number, supers, name)),
        );
    }
    paths
}

fn line_number(text: &str, at: usize) -> usize {
    text[..at].matches('\n').count() + 1
}

fn is_name(c: char) -> bool {
    c.is_alphanumeric() || c == '_'
}

/// The kind of text at the reader's position.
#[derive(Clone, Copy, PartialEq)]
enum Context {
    Code,
    LineComment,
    /// With the depth of nesting.
    BlockComment(usize),
    Text,
    /// With the number of `#` that end it.
    RawText(usize),
}

/// Splits a text into code and comments. In each, spaces replace the other.
fn split(text: &str) -> (String, String) {
    let chars: Vec<char> = text.chars().collect();
    let (mut code, mut comments) = (String::new(), String::new());
    let mut context = Context::Code;
    let mut at = 0;
    while at < chars.len() {
        let c = chars[at];
        let next = chars.get(at + 1).copied().unwrap_or('\n');
        let before = context;
        let mut length = 1;
        let mut shown_as_code = c;
        match context {
            Context::Code => match (c, next) {
                ('/', '/') => context = Context::LineComment,
                ('/', '*') => (context, length) = (Context::BlockComment(1), 2),
                ('"', _) => context = Context::Text,
                ('r', '"' | '#') if at == 0 || !is_name(chars[at - 1]) || chars[at - 1] == 'b' => {
                    let hashes = chars[at + 1..].iter().take_while(|c| **c == '#').count();
                    if chars.get(at + 1 + hashes) == Some(&'"') {
                        (context, length) = (Context::RawText(hashes), hashes + 2);
                    }
                }
                // A character, not a lifetime: a quote follows after one character or an escape.
                ('\'', '\\') => {
                    let close = chars[at + 3..].iter().position(|c| *c == '\'');
                    length = close.map_or(1, |close| close + 4);
                    shown_as_code = ' ';
                }
                ('\'', _) if chars.get(at + 2) == Some(&'\'') => {
                    length = 3;
                    shown_as_code = ' ';
                }
                _ => {}
            },
            Context::LineComment if c == '\n' => context = Context::Code,
            Context::BlockComment(depth) => match (c, next) {
                ('*', '/') if depth == 1 => (context, length) = (Context::Code, 2),
                ('*', '/') => (context, length) = (Context::BlockComment(depth - 1), 2),
                ('/', '*') => (context, length) = (Context::BlockComment(depth + 1), 2),
                _ => {}
            },
            Context::Text if c == '\\' => length = 2,
            Context::Text if c == '"' => context = Context::Code,
            Context::RawText(hashes) if c == '"' => {
                let closing = chars[at + 1..].iter().take(hashes);
                if closing.filter(|c| **c == '#').count() == hashes {
                    (context, length) = (Context::Code, hashes + 1);
                }
            }
            Context::LineComment | Context::Text | Context::RawText(_) => {}
        }
        let is_comment =
            |context| matches!(context, Context::LineComment | Context::BlockComment(_));
        for (index, c) in chars[at..chars.len().min(at + length)].iter().enumerate() {
            if *c == '\n' {
                code.push('\n');
                comments.push('\n');
                continue;
            }
            let in_comment = is_comment(before) || is_comment(context);
            comments.push(if in_comment { *c } else { ' ' });
            // Quotes stay, so that empty strings can be recognised.
            let in_text =
                matches!(before, Context::Text | Context::RawText(_)) && context == before;
            let is_code = !in_comment && !in_text && (index == 0 || length == 1);
            let shown = if index == 0 { shown_as_code } else { *c };
            code.push(if is_code {
                shown
            } else if in_text {
                '_'
            } else {
                ' '
            });
        }
        at += length;
    }
    (code, comments)
}
