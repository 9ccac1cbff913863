//! Resolves variables, environment variables and includes.
//!
//! *Control path.* No I/O. A variable's value counts towards the size limit as if it were written
//! out. An included file gets its own parser, and cannot see the keys of the file that includes it.

use super::super::quotable::redact_quotations;
use super::{
    ConfigError, Container, Lexed, Lexer, Next, ParseFailure, Parser, Position, SyntaxError, Value,
    syntax_error_at,
};
use super::{INCLUDE_DEPTH_MAX, INCLUDES_MAX};
use trunkline_base::cold::SortCold;

impl Parser<'_, '_> {
    pub(super) fn variable(&mut self, name: &str, position: Position) -> Lexed<Value> {
        // As in nats-server, a bcrypt hash needs no quotes. Only the `$2a$` variant that
        // nats-server generates is recognized.
        if name.starts_with("2a$") {
            return Ok(Value::Text(format!("${name}").into()));
        }
        let maps = self
            .open
            .iter()
            .rev()
            .filter_map(|open| match &open.container {
                Container::Map(entries) => Some(entries),
                Container::List(_) => None,
            });
        for entries in maps {
            if let Some(entry) = entries.get(name) {
                entry.is_referenced.set(true);
                self.is_respelled |= entry.is_respelled;
                return Ok(entry.value.clone());
            }
        }
        self.environment_variable(name, position)
    }

    fn environment_variable(&mut self, name: &str, position: Position) -> Lexed<Value> {
        let line = position.line;
        let unusable = |why: &str| {
            let text = format!(
                "variable reference for '{name}' on line {line} could not be parsed: {why}"
            );
            syntax_error_at(position, text)
        };
        if name.starts_with("2b$") || name.starts_with("2x$") || name.starts_with("2y$") {
            return Err(syntax_error_at(
                position,
                "a bcrypt hash that does not begin with $2a$ needs quotes",
            ));
        }
        if self.reading.open_variables.iter().any(|open| open == name) {
            return Err(unusable(&format!("variable reference cycle for '{name}'")));
        }
        if self.reading.open_variables.len() == INCLUDE_DEPTH_MAX {
            return Err(unusable(
                "too many variables refer to each other in a chain",
            ));
        }
        let Some(text) = self.reading.surroundings.variable(name) else {
            return Err(syntax_error_at(
                position,
                format!("variable reference for '{name}' on line {line} can not be found"),
            ));
        };
        self.charge(position, text.len())?;
        self.reading.open_variables.push(name.to_owned());
        let text = format!("{VALUE_KEY}={text}");
        let lexer = Lexer::of_variable(text.as_bytes(), position);
        let parsed = Parser::new(lexer, self.reading).run();
        self.reading.open_variables.pop();
        match parsed {
            Ok(mut map) => match map.entries.remove(VALUE_KEY) {
                Some(entry) => {
                    self.is_respelled |= entry.is_respelled;
                    Ok(entry.value)
                }
                None => Err(unusable("it is empty")),
            },
            // The value may be a secret, so redact it from the reason. Names of other variables are
            // redacted too, because a secret that starts with `$` looks like such a name.
            Err(
                ParseFailure::Here(SyntaxError { reason, .. })
                | ParseFailure::Elsewhere(ConfigError { reason, .. }),
            ) => Err(unusable(&redact_quotations(&reason, UNSHOWN_KEY, ""))),
        }
    }

    /// Adds all entries of another file to the innermost map.
    pub(super) fn include(&mut self, position: Position) -> Result<Next, ParseFailure> {
        let name = self.lexer.include_path()?;
        let failed = |why: &str| {
            let reason = format!("error parsing include file '{name}', {why}");
            ParseFailure::Here(syntax_error_at(position, reason))
        };
        if !self.reading.open_variables.is_empty() {
            return Err(failed("an environment variable must not include files"));
        }
        let path = self.locate_include(&name);
        if self.reading.open_files.contains(&path) {
            return Err(failed("it includes itself"));
        }
        if self.reading.open_files.len() > INCLUDE_DEPTH_MAX {
            return Err(failed(&format!(
                "more than {INCLUDE_DEPTH_MAX} files include each other in a chain"
            )));
        }
        if self.reading.sources.len() > INCLUDES_MAX {
            return Err(failed(&format!(
                "there are more than {INCLUDES_MAX} includes"
            )));
        }
        let bytes = self.reading.read(&path).map_err(|why| failed(&why))?;
        let map = self
            .reading
            .file(path, bytes)
            .map_err(ParseFailure::Elsewhere)?;
        let mut entries: Vec<_> = map.entries.into_iter().collect();
        entries.sort_cold_by_key(|(_, entry)| entry.order);
        for (key, entry) in entries {
            self.check_depth(position, entry.value.depth())?;
            self.innermost().key = Some((key.clone(), entry.position));
            let was_referred_to = entry.is_referenced();
            self.is_respelled = entry.is_respelled;
            self.put_closed(entry.position, entry.value);
            if let Container::Map(entries) = &mut self.innermost().container
                && let Some(own) = entries.get_mut(&key)
            {
                own.is_referenced.set(was_referred_to);
                own.is_repeated |= entry.is_repeated;
            }
        }
        Ok(Next::EndOfItem)
    }

    /// Resolves an include relative to the including file. If that file is a symlink and the
    /// include does not exist next to the link, the directory of the link's target is tried. A
    /// container engine mounts a file over a symlink's target, so the server cannot tell which of
    /// the two paths the user meant.
    fn locate_include(&self, name: &str) -> String {
        let surroundings = self.reading.surroundings;
        let from = self.reading.open_files.last().map_or("", String::as_str);
        let is_absent = |path: &str| {
            surroundings
                .read(path)
                .is_err_and(|why| why.ends_with(ABSENT))
        };
        let beside = join(from, name);
        match surroundings.link_target(from).map(|it| join(&it, name)) {
            Some(other) if is_absent(&beside) && !is_absent(&other) => other,
            _ => beside,
        }
    }
}

/// Resolves `path` relative to the directory of the file `including_file`, normalized like Go's
/// `filepath.Join`. Unlike in nats-server, an absolute path stays absolute.
fn join(from: &str, path: &str) -> String {
    let folder = from.rsplit_once('/').map_or("", |(folder, _)| folder);
    let is_absolute = path.starts_with('/') || from.starts_with('/');
    let folder = if path.starts_with('/') { "" } else { folder };
    let mut parts: Vec<&str> = Vec::new();
    for part in folder.split('/').chain(path.split('/')) {
        match part {
            "" | "." => {}
            ".." if parts.last().is_some_and(|last| *last != "..") => {
                parts.pop();
            }
            ".." if is_absolute => {}
            part => parts.push(part),
        }
    }
    format!("{}{}", if is_absolute { "/" } else { "" }, parts.join("/"))
}

/// Go's message for a file that does not exist.
const ABSENT: &str = "no such file or directory";
/// A fake key, passed to the redaction so that it treats the value as a secret.
const UNSHOWN_KEY: &str = "secret:";
/// The synthetic key under which the value of an environment variable is parsed.
const VALUE_KEY: &str = "pk";
