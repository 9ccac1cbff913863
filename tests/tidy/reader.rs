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

    /// The crate of `src` that has the file, and the modules from there to the file. Empty for a
    /// file elsewhere.
    pub(crate) fn module(&self) -> Vec<&str> {
        let Some(path) = self.path.strip_prefix("src/") else {
            return Vec::new();
        };
        let mut names: Vec<&str> = path.trim_end_matches(".rs").split('/').collect();
        if matches!(names[..], [.., "mod"] | [_, "lib" | "main"]) {
            names.pop();
        }
        names
    }

    /// The paths that begin with `crate` or `super`, as they read from the root of the crate.
    pub(crate) fn crate_uses(&self) -> Vec<Used<'_>> {
        let mut uses = paths_after(&self.code, "crate");
        for Used { line, names } in paths_after(&self.code, "super") {
            let mut module: Vec<&str> = self.module().into_iter().skip(1).collect();
            module.extend(self.inline_module_at(line));
            let further = names.iter().take_while(|name| **name == "super").count();
            module.truncate(module.len().saturating_sub(1 + further));
            module.extend(&names[further..]);
            if !module.is_empty() {
                uses.push(Used {
                    line,
                    names: module,
                });
            }
        }
        uses
    }

    /// The module within the file, such as `tests`, that has this line. rustfmt begins and ends it
    /// in the first column.
    fn inline_module_at(&self, number: usize) -> Option<&str> {
        let mut module = None;
        for line in self.code.lines().take(number - 1) {
            if line == "}" {
                module = None;
            } else if line.starts_with(['m', 'p'])
                && let Some((_, name)) = line.split_once("mod ")
            {
                module = name.strip_suffix(" {");
            }
        }
        module
    }
}

/// A path in the code.
pub(crate) struct Used<'a> {
    /// The line of its last name.
    pub(crate) line: usize,
    /// Never empty.
    pub(crate) names: Vec<&'a str>,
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

/// The paths that follow `root::`. In `root::{a::b, c}` they are `a::b` and `c`.
pub(crate) fn paths_after<'a>(code: &'a str, root: &str) -> Vec<Used<'a>> {
    let mut paths = Vec::new();
    let needle = format!("{root}::");
    for (at, _) in code.match_indices(&needle) {
        // `my_root::` and `other::root::` are something else.
        if !code[..at].ends_with(|c| is_name(c) || c == ':') {
            push_paths(code, at + needle.len(), Vec::new(), &mut paths);
        }
    }
    paths
}

/// Adds the paths of the tree at `at`, each behind `names`. Returns the end of the tree.
fn push_paths<'a>(
    code: &'a str,
    mut at: usize,
    mut names: Vec<&'a str>,
    paths: &mut Vec<Used<'a>>,
) -> usize {
    at = code.len() - code[at..].trim_start().len();
    if code[at..].starts_with('{') {
        while code[at..].starts_with(['{', ',']) {
            at = push_paths(code, at + 1, names.clone(), paths);
            // This skips `*` and `as other`.
            at = code[at..]
                .find([',', '}'])
                .map_or(code.len(), |offset| at + offset);
        }
        return code.len().min(at + 1);
    }
    let end = code[at..]
        .find(|c| !is_name(c))
        .map_or(code.len(), |offset| at + offset);
    if end > at {
        names.push(&code[at..end]);
        if code[end..].starts_with("::") {
            return push_paths(code, end + 2, names, paths);
        }
    }
    // A closing brace after the last comma is no further path.
    if !names.is_empty() && !code[at..].starts_with('}') {
        let line = line_number(code, at);
        paths.push(Used { line, names });
    }
    end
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
    let mut code = String::new();
    let mut comments = String::new();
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
                        context = Context::RawText(hashes);
                        length = hashes + 2;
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
                    context = Context::Code;
                    length = hashes + 1;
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
