//! Resolves variables, environment variables and includes.
//!
//! *Control path.* No I/O. A variable's value counts towards the size limit as if it were written
//! out. An included file gets its own parser, and cannot see the keys of the file that includes it.

use super::super::quotable::redact_quotations;
use super::{
    ConfigError, Container, Expecting, LexResult, Lexer, ParseFailure, Parser, Position,
    SyntaxError, Value, syntax_error_at,
};
use super::{INCLUDE_DEPTH_MAX, INCLUDES_MAX};
use trunkline_base::cold::SortCold;

impl Parser<'_, '_> {
    pub(super) fn variable(&mut self, name: &str, position: Position) -> LexResult<Value> {
        // As in nats-server, a bcrypt hash needs no quotes. Only the `$2a$` variant that
        // nats-server generates is recognized.
        if name.starts_with("2a$") {
            return Ok(Value::Text(format!("${name}").into()));
        }
        let maps = self
            .stack
            .iter()
            .rev()
            .filter_map(|open| match &open.container {
                Container::Map(entries) => Some(entries),
                Container::List(_) => None,
            });
        for entries in maps {
            if let Some(entry) = entries.get(name) {
                entry.is_referenced.set(true);
                self.is_noncanonical |= entry.is_noncanonical;
                return Ok(entry.value.clone());
            }
        }
        self.environment_variable(name, position)
    }

    fn environment_variable(&mut self, name: &str, position: Position) -> LexResult<Value> {
        let line = position.line;
        let parse_error = |reason: &str| {
            let text = format!(
                "variable reference for '{name}' on line {line} could not be parsed: {reason}"
            );
            syntax_error_at(position, text)
        };

        if name.starts_with("2b$") || name.starts_with("2x$") || name.starts_with("2y$") {
            return Err(syntax_error_at(
                position,
                "a bcrypt hash that does not begin with $2a$ needs quotes",
            ));
        }
        if self.state.open_variables.iter().any(|open| open == name) {
            return Err(parse_error(&format!(
                "variable reference cycle for '{name}'"
            )));
        }
        if self.state.open_variables.len() == INCLUDE_DEPTH_MAX {
            return Err(parse_error(
                "too many variables refer to each other in a chain",
            ));
        }

        let Some(text) = self.state.environment.variable(name) else {
            return Err(syntax_error_at(
                position,
                format!("variable reference for '{name}' on line {line} can not be found"),
            ));
        };
        self.charge(position, text.len())?;

        self.state.open_variables.push(name.to_owned());
        let text = format!("{VALUE_KEY}={text}");
        let lexer = Lexer::for_variable(text.as_bytes(), position);
        let parsed = Parser::new(lexer, self.state).run();
        self.state.open_variables.pop();

        match parsed {
            Ok(mut map) => match map.entries.remove(VALUE_KEY) {
                Some(entry) => {
                    self.is_noncanonical |= entry.is_noncanonical;
                    Ok(entry.value)
                }
                None => Err(parse_error("it is empty")),
            },
            // The value may be a secret, so redact it from the reason. Names of other variables are
            // redacted too, because a secret that starts with `$` looks like such a name.
            Err(
                ParseFailure::Syntax(SyntaxError { reason, .. })
                | ParseFailure::Included(ConfigError { reason, .. }),
            ) => Err(parse_error(&redact_quotations(&reason, SECRET_KEY, ""))),
        }
    }

    /// Adds all entries of another file to the innermost map.
    pub(super) fn include(&mut self, position: Position) -> Result<Expecting, ParseFailure> {
        let name = self.lexer.include_path()?;
        let include_error = |cause: &str| {
            let reason = format!("error parsing include file '{name}', {cause}");
            ParseFailure::Syntax(syntax_error_at(position, reason))
        };

        if !self.state.open_variables.is_empty() {
            return Err(include_error(
                "an environment variable must not include files",
            ));
        }
        let path = self.locate_include(&name);
        if self.state.open_files.contains(&path) {
            return Err(include_error("it includes itself"));
        }
        if self.state.open_files.len() > INCLUDE_DEPTH_MAX {
            return Err(include_error(&format!(
                "more than {INCLUDE_DEPTH_MAX} files include each other in a chain"
            )));
        }
        if self.state.sources.len() > INCLUDES_MAX {
            return Err(include_error(&format!(
                "there are more than {INCLUDES_MAX} includes"
            )));
        }

        let bytes = self
            .state
            .read(&path)
            .map_err(|cause| include_error(&cause))?;
        let map = self
            .state
            .parse_file(path, bytes)
            .map_err(ParseFailure::Included)?;

        let mut entries: Vec<_> = map.entries.into_iter().collect();
        entries.sort_cold_by_key(|(_, entry)| entry.order);
        for (key, entry) in entries {
            self.check_depth(position, entry.value.depth())?;
            self.innermost().key = Some((key.clone(), entry.position));
            let was_referenced = entry.is_referenced();
            self.is_noncanonical = entry.is_noncanonical;
            self.push_charged(entry.position, entry.value);
            if let Container::Map(entries) = &mut self.innermost().container
                && let Some(inserted) = entries.get_mut(&key)
            {
                inserted.is_referenced.set(was_referenced);
                inserted.is_repeated |= entry.is_repeated;
            }
        }
        Ok(Expecting::EndOfItem)
    }

    /// Resolves an include relative to the including file. If that file is a symlink and the
    /// include does not exist next to the link, the directory of the link's target is tried. A
    /// container engine mounts a file over a symlink's target, so the server cannot tell which of
    /// the two paths the user meant.
    fn locate_include(&self, name: &str) -> String {
        let environment = self.state.environment;
        let including_file = self.state.open_files.last().map_or("", String::as_str);
        let is_absent = |path: &str| {
            environment
                .read(path)
                .is_err_and(|reason| reason.ends_with(NOT_FOUND))
        };
        let sibling = join(including_file, name);
        let target = environment.link_target(including_file);
        match target.map(|target| join(&target, name)) {
            Some(via_target) if is_absent(&sibling) && !is_absent(&via_target) => via_target,
            _ => sibling,
        }
    }
}

/// Resolves `path` relative to the directory of the file `including_file`, normalized like Go's
/// `filepath.Join`. Unlike in nats-server, an absolute path stays absolute.
fn join(including_file: &str, path: &str) -> String {
    let directory = including_file
        .rsplit_once('/')
        .map_or("", |(directory, _)| directory);
    let is_absolute = path.starts_with('/') || including_file.starts_with('/');
    let directory = if path.starts_with('/') { "" } else { directory };
    let mut parts: Vec<&str> = Vec::new();
    for part in directory.split('/').chain(path.split('/')) {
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
const NOT_FOUND: &str = "no such file or directory";
/// A fake key, passed to the redaction so that it treats the value as a secret.
const SECRET_KEY: &str = "secret:";
/// The synthetic key under which the value of an environment variable is parsed.
const VALUE_KEY: &str = "pk";
