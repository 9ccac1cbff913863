//! Builds the tree of keys and values, resolving includes and variables.
//!
//! *Control path.* No I/O. Open maps and lists are kept on an explicit stack, so deep nesting
//! cannot overflow the thread's stack. Only includes and environment variables re-enter the parser,
//! and the length of their chains is limited.
//!
//! A variable is looked up among the earlier keys of the enclosing maps, innermost first, and then
//! in the environment. The value of an environment variable is itself parsed in this language. An
//! included file cannot see the keys of the file that includes it.

mod reference;

use super::encoding::to_utf8;
use super::error::ConfigError;
use super::lexer::{LexResult, Lexer, Scalar, SyntaxError, add_quote_hint, syntax_error_at};
use super::value::{List, Map, MapEntry, Position, VALUE_OVERHEAD_BYTES, Value};
use super::{
    ConfigEnv, DEPTH_MAX, Document, EXPANDED_BYTES_MAX, EmptyReason, FILES_BYTES_MAX,
    INCLUDE_DEPTH_MAX, INCLUDES_MAX, Source,
};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Parses the file at `path` and all files that it includes.
///
/// # Errors
/// The first error found. If the file cannot be read, the error has no position and uses Go's
/// wording.
pub fn parse(path: &str, environment: &dyn ConfigEnv) -> Result<Document, ConfigError> {
    let mut state = DocumentState {
        environment,
        sources: Vec::new(),
        file_bytes: 0,
        expanded_bytes: 0,
        entry_count: 0,
        open_files: Vec::new(),
        open_variables: Vec::new(),
        empty_reasons: BTreeMap::new(),
    };
    let path = path.to_owned();
    let bytes = state.read(&path).map_err(ConfigError::general)?;
    let root = state.parse_file(path.clone(), bytes)?;
    Ok(Document {
        path,
        root,
        sources: state.sources,
        empty_reasons: state.empty_reasons,
    })
}

/// Parser state shared by all files of a document.
struct DocumentState<'a> {
    environment: &'a dyn ConfigEnv,
    sources: Vec<Source>,
    file_bytes: usize,
    /// The total size of the values so far, with variables expanded.
    expanded_bytes: usize,
    /// The number of entries in all maps so far.
    entry_count: usize,
    /// The stack of files being parsed, outermost first.
    open_files: Vec<String>,
    /// The stack of environment variables being parsed, outermost first.
    open_variables: Vec<String>,
    /// Keys whose value is empty without being a literal `""`, and the reason.
    empty_reasons: BTreeMap<Position, EmptyReason>,
}

impl DocumentState<'_> {
    fn read(&mut self, path: &str) -> Result<Vec<u8>, String> {
        let bytes = self.environment.read(path)?;
        self.file_bytes += bytes.len();
        if self.file_bytes > FILES_BYTES_MAX {
            return Err(format!(
                "{path}: the configuration is longer than {} MiB, all included files together",
                FILES_BYTES_MAX >> 20
            ));
        }
        to_utf8(bytes).map_err(|reason| format!("{path}: {reason}"))
    }

    fn parse_file(&mut self, path: String, bytes: Vec<u8>) -> Result<Map, ConfigError> {
        let source = self.sources.len();
        let source_id = u16::try_from(source).unwrap_or(u16::MAX);
        self.sources.push(Source {
            path: path.clone(),
            bytes: Vec::new(),
        });
        self.open_files.push(path);
        let parsed = Parser::new(Lexer::new(&bytes, source_id), self).run();
        self.open_files.pop();
        self.sources[source].bytes = bytes;
        parsed.map_err(|failure| match failure {
            ParseFailure::Syntax(error) => {
                let source = &self.sources[source];
                let SyntaxError { position, reason } = add_quote_hint(error, &source.bytes);
                ConfigError::at(&source.path, &source.bytes, position, reason)
            }
            ParseFailure::Included(error) => error,
        })
    }
}

/// An error in the current file, or an already located error from an included file.
enum ParseFailure {
    Syntax(SyntaxError),
    Included(ConfigError),
}

impl From<SyntaxError> for ParseFailure {
    fn from(error: SyntaxError) -> ParseFailure {
        ParseFailure::Syntax(error)
    }
}

/// The parser for one file or environment variable.
struct Parser<'a, 'b> {
    lexer: Lexer<'a>,
    state: &'a mut DocumentState<'b>,
    /// The stack of open maps and lists. The first is the file's root map.
    stack: Vec<OpenContainer>,
    /// The number of open braces around the whole file. They do not create a map.
    braces: usize,
    /// The value of [`MapEntry::is_noncanonical`] for the entry being parsed.
    is_noncanonical: bool,
}

struct OpenContainer {
    container: Container,
    /// The position of the opening bracket.
    position: Position,
    expanded_bytes: usize,
    depth: usize,
    /// In a map, the key whose value is being parsed.
    key: Option<(Rc<str>, Position)>,
}

enum Container {
    Map(BTreeMap<Rc<str>, MapEntry>),
    List(Vec<(Position, Value)>),
}

/// The kind of input that the parser expects next.
#[derive(Clone, Copy)]
enum Expecting {
    Item,
    EndOfItem,
    Done,
}

impl<'a, 'b> Parser<'a, 'b> {
    fn new(lexer: Lexer<'a>, state: &'a mut DocumentState<'b>) -> Parser<'a, 'b> {
        let root = OpenContainer::new(Container::Map(BTreeMap::new()), lexer.position());
        Parser {
            lexer,
            state,
            stack: vec![root],
            braces: 0,
            is_noncanonical: false,
        }
    }

    fn run(mut self) -> Result<Map, ParseFailure> {
        let mut next = Expecting::Item;
        loop {
            let is_list = matches!(self.innermost().container, Container::List(_));
            next = match next {
                Expecting::Item if is_list => self.element()?,
                Expecting::Item => self.entry()?,
                Expecting::EndOfItem => self.end_of_item()?,
                Expecting::Done => break,
            };
        }
        match self.stack.swap_remove(0).close() {
            Value::Map(map) => Ok(Rc::into_inner(map).unwrap_or_default()),
            _ => unreachable!("the file's own container is a map"),
        }
    }

    /// Reads a key and the beginning of its value, or the end of a map or the file.
    fn entry(&mut self) -> Result<Expecting, ParseFailure> {
        self.skip_spaces_and_comments();
        let is_root = self.stack.len() == 1;
        let position = self.lexer.position();
        match self.lexer.peek() {
            // If the whole file is wrapped in braces, nats-server does not require the closing one.
            None if is_root => return Ok(Expecting::Done),
            None => return Err(self.unclosed("map").into()),
            Some(b'{') if is_root => {
                self.lexer.eat(b'{');
                self.braces += 1;
                self.check_depth(position, 0)?;
                return Ok(Expecting::Item);
            }
            Some(b'}') if is_root => return Ok(self.close_brace(position)?),
            Some(b'}') => return Ok(self.close()?),
            Some(b'=' | b':' | b']' | b'/') => {
                let found = self.lexer.describe_next();
                let reason = format!("expected a key, but found {found}");
                return Err(self.lexer.error(reason).into());
            }
            Some(_) => {}
        }

        let (key, is_include) = self.lexer.key()?;
        if is_include {
            return self.include(position);
        }
        self.charge(position, key.len())?;
        self.innermost().key = Some((key.clone(), position));

        self.lexer.skip_spaces();
        let has_separator = self.lexer.eat(b'=') || self.lexer.eat(b':');
        if has_separator {
            if is_root {
                self.lexer.skip_blanks();
            } else {
                self.lexer.skip_spaces();
            }
        }

        if self.lexer.is_at_empty_value() {
            return Ok(self.empty_value(position, &key, has_separator)?);
        }
        self.value()
    }

    /// Handles a key without a value. At the top level, nats-server treats it as an empty string.
    /// Inside a map, it does so only before a `;`.
    fn empty_value(
        &mut self,
        position: Position,
        key: &str,
        has_separator: bool,
    ) -> LexResult<Expecting> {
        let is_root = self.stack.len() == 1;
        let may_be_empty = match self.lexer.peek() {
            None => is_root && has_separator,
            Some(b';') => true,
            Some(_) => is_root,
        };
        if !may_be_empty {
            let found = self.lexer.describe_next();
            let reason = format!("expected a value for {key:?}, but found {found}");
            return Err(syntax_error_at(position, reason));
        }
        self.state
            .empty_reasons
            .insert(position, EmptyReason::MissingValue);
        self.push_value(position, Value::Text("".into()))?;
        Ok(Expecting::EndOfItem)
    }

    /// Reads a value of a list, or the end of the list.
    fn element(&mut self) -> Result<Expecting, ParseFailure> {
        self.skip_spaces_and_comments();
        match self.lexer.peek() {
            None => Err(self.unclosed("list").into()),
            Some(b']') => Ok(self.close()?),
            Some(_) => self.value(),
        }
    }

    fn value(&mut self) -> Result<Expecting, ParseFailure> {
        let position = self.lexer.position();
        let container = match self.lexer.peek() {
            Some(b'{') => Container::Map(BTreeMap::new()),
            Some(b'[') => Container::List(Vec::new()),
            _ => {
                let input = self.lexer.remaining();
                let value = match self.lexer.scalar()? {
                    Scalar::Value(value) => {
                        let source_text = &input[..input.len() - self.lexer.remaining().len()];
                        self.is_noncanonical |= value.is_noncanonical_in(source_text.trim_ascii());
                        value
                    }
                    Scalar::Variable(name) => {
                        let value = self.variable(&name, position)?;
                        self.record_if_empty(name, &value);
                        value
                    }
                };
                self.push_value(position, value)?;
                return Ok(Expecting::EndOfItem);
            }
        };
        let _ = self.lexer.eat(b'{') || self.lexer.eat(b'[');
        self.stack.push(OpenContainer::new(container, position));
        self.check_depth(position, 0)?;
        self.charge(position, VALUE_OVERHEAD_BYTES)?;
        Ok(Expecting::Item)
    }

    /// Records that the current key's value comes from an empty variable, which is a serious error
    /// for a secret.
    fn record_if_empty(&mut self, variable: String, value: &Value) {
        let is_empty = matches!(value, Value::Text(text) if text.is_empty());
        if is_empty && let Some((_, position)) = self.innermost().key {
            let variable = EmptyReason::Variable(variable);
            self.state.empty_reasons.insert(position, variable);
        }
    }

    /// Reads the separator after a value, or the bracket that closes a map or list.
    fn end_of_item(&mut self) -> LexResult<Expecting> {
        self.lexer.skip_blanks();
        if self.lexer.skip_comment() {
            return Ok(Expecting::Item);
        }

        let is_root = self.stack.len() == 1;
        let is_list = matches!(self.innermost().container, Container::List(_));
        let position = self.lexer.position();
        match self.lexer.peek() {
            Some(b'\n' | b'\r' | b',') => {}
            Some(b';') if !is_list => {}
            Some(b']') if is_list => return self.close(),
            Some(b'}') if is_root => return self.close_brace(position),
            Some(b'}') if !is_list => return self.close(),
            None if is_root && self.braces == 0 => return Ok(Expecting::Done),
            None if is_root => {
                return Err(syntax_error_at(
                    position,
                    "a '}' is missing at the end of the file",
                ));
            }
            None => return Err(self.unclosed(if is_list { "list" } else { "map" })),
            Some(_) => {
                let expected = match (is_root, is_list) {
                    (true, _) => "the end of the line, ',' or ';'",
                    (_, true) => "',', the end of the line or ']'",
                    _ => "',', the end of the line or '}'",
                };
                return Err(self.lexer.error(format!(
                    "expected {expected} after a value, but found {}; strings with spaces need quotes",
                    self.lexer.describe_next()
                )));
            }
        }

        for separator in *b",;" {
            if self.lexer.eat(separator) {
                break;
            }
        }
        Ok(Expecting::Item)
    }

    fn skip_spaces_and_comments(&mut self) {
        loop {
            self.lexer.skip_spaces();
            if !self.lexer.skip_comment() {
                return;
            }
        }
    }

    /// Handles a `}` at the top level. nats-server accepts one after a value even without a
    /// matching `{`.
    fn close_brace(&mut self, position: Position) -> LexResult<Expecting> {
        self.lexer.eat(b'}');
        match self.braces.checked_sub(1) {
            Some(braces) => self.braces = braces,
            None => {
                self.skip_spaces_and_comments();
                if self.lexer.peek().is_some() {
                    let reason = "this '}' closes nothing: a '{' before it is missing";
                    return Err(syntax_error_at(position, reason));
                }
            }
        }
        Ok(Expecting::Item)
    }

    /// Consumes the closing bracket of the innermost map or list.
    fn close(&mut self) -> LexResult<Expecting> {
        let _ = self.lexer.eat(b'}') || self.lexer.eat(b']');
        if let Some(open) = self.stack.pop() {
            let position = open.position;
            self.push_charged(position, open.close());
        }
        Ok(Expecting::EndOfItem)
    }

    fn unclosed(&mut self, kind: &str) -> SyntaxError {
        let position = self.innermost().position;
        let bracket = if kind == "map" { '}' } else { ']' };
        syntax_error_at(
            position,
            format!("this {kind} is not closed: the file ends without its '{bracket}'"),
        )
    }

    fn innermost(&mut self) -> &mut OpenContainer {
        let last = self.stack.len() - 1;
        &mut self.stack[last]
    }

    /// Stores a value and charges its size against `EXPANDED_BYTES_MAX`.
    fn push_value(&mut self, position: Position, value: Value) -> LexResult<()> {
        self.check_depth(position, value.depth())?;
        self.charge(position, value.expanded_bytes())?;
        self.push_charged(position, value);
        Ok(())
    }

    /// Stores a value whose contents have already been charged.
    fn push_charged(&mut self, position: Position, value: Value) {
        let order = self.state.entry_count;
        let is_noncanonical = self.is_noncanonical;
        let open = self.innermost();
        open.expanded_bytes = open.expanded_bytes.saturating_add(value.expanded_bytes());
        open.depth = open.depth.max(value.depth() + 1);
        match &mut open.container {
            Container::List(elements) => elements.push((position, value)),
            Container::Map(entries) => {
                let Some((key, position)) = open.key.take() else {
                    unreachable!("a value in a map follows its key");
                };
                open.expanded_bytes = open.expanded_bytes.saturating_add(key.len());
                let entry = MapEntry {
                    position,
                    value,
                    is_repeated: entries.contains_key(&key),
                    is_noncanonical,
                    order,
                    is_referenced: Cell::new(false),
                };
                entries.insert(key, entry);
                self.state.entry_count += 1;
                self.is_noncanonical = false;
            }
        }
    }

    fn check_depth(&self, position: Position, extra_depth: usize) -> LexResult<()> {
        if self.stack.len() + self.braces + extra_depth <= DEPTH_MAX + 1 {
            return Ok(());
        }
        let reason = format!("maps and lists are nested more than {DEPTH_MAX} levels deep");
        Err(syntax_error_at(position, reason))
    }

    fn charge(&mut self, position: Position, bytes: usize) -> LexResult<()> {
        let spent = &mut self.state.expanded_bytes;
        *spent = spent.saturating_add(bytes);
        if *spent <= EXPANDED_BYTES_MAX {
            return Ok(());
        }
        let reason = format!(
            "the values of this configuration take more than {} MiB after expanding variables and includes",
            EXPANDED_BYTES_MAX >> 20
        );
        Err(syntax_error_at(position, reason))
    }
}

impl OpenContainer {
    fn new(container: Container, position: Position) -> OpenContainer {
        OpenContainer {
            container,
            position,
            expanded_bytes: 0,
            depth: 1,
            key: None,
        }
    }

    fn close(self) -> Value {
        let expanded_bytes = self.expanded_bytes;
        let depth = self.depth;
        match self.container {
            Container::Map(entries) => Value::Map(Rc::new(Map {
                entries,
                expanded_bytes,
                depth,
            })),
            Container::List(elements) => Value::List(Rc::new(List {
                elements,
                expanded_bytes,
                depth,
            })),
        }
    }
}
