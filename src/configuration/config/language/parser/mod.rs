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

use super::encoding::as_utf8;
use super::fault::ConfigError;
use super::lexer::{Lexed, Lexer, Scalar, SyntaxError, syntax_error_at, with_cause};
use super::value::{List, Map, MapEntry, Position, VALUE_WEIGHT, Value};
use super::{
    DEPTH_MAX, Document, EXPANDED_BYTES_MAX, FILES_BYTES_MAX, INCLUDE_DEPTH_MAX, INCLUDES_MAX,
    Source, Surroundings, Unwritten,
};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

/// Parses the file at `path` and all files that it includes.
///
/// # Errors
/// The first error found. If the file cannot be read, the error has no position and uses Go's
/// wording.
pub fn parse(path: &str, surroundings: &dyn Surroundings) -> Result<Document, ConfigError> {
    let mut reading = DocumentState {
        surroundings,
        sources: Vec::new(),
        bytes: 0,
        expanded_bytes: 0,
        entries: 0,
        open_files: Vec::new(),
        open_variables: Vec::new(),
        unwritten: BTreeMap::new(),
    };
    let path = path.to_owned();
    let bytes = reading.read(&path).map_err(ConfigError::general)?;
    let root = reading.file(path.clone(), bytes)?;
    Ok(Document {
        path,
        root,
        sources: reading.sources,
        unwritten: reading.unwritten,
    })
}

/// Parser state shared by all files of a document.
struct DocumentState<'a> {
    surroundings: &'a dyn Surroundings,
    sources: Vec<Source>,
    bytes: usize,
    /// The total size of the values so far, with variables expanded.
    expanded_bytes: usize,
    /// The number of entries in all maps so far.
    entries: usize,
    /// The stack of files being parsed, outermost first.
    open_files: Vec<String>,
    /// The stack of environment variables being parsed, outermost first.
    open_variables: Vec<String>,
    /// Keys whose value is empty without being a literal `""`, and the reason.
    unwritten: BTreeMap<Position, Unwritten>,
}

impl DocumentState<'_> {
    fn read(&mut self, path: &str) -> Result<Vec<u8>, String> {
        let bytes = self.surroundings.read(path)?;
        self.bytes += bytes.len();
        if self.bytes > FILES_BYTES_MAX {
            return Err(format!(
                "{path}: the configuration is longer than {} MiB, all included files together",
                FILES_BYTES_MAX >> 20
            ));
        }
        as_utf8(bytes).map_err(|why| format!("{path}: {why}"))
    }

    fn file(&mut self, path: String, bytes: Vec<u8>) -> Result<Map, ConfigError> {
        let source = self.sources.len();
        let number = u16::try_from(source).unwrap_or(u16::MAX);
        self.sources.push(Source {
            path: path.clone(),
            bytes: Vec::new(),
        });
        self.open_files.push(path);
        let parsed = Parser::new(Lexer::new(&bytes, number), self).run();
        self.open_files.pop();
        self.sources[source].bytes = bytes;
        parsed.map_err(|trouble| match trouble {
            ParseFailure::Here(mistake) => {
                let source = &self.sources[source];
                let SyntaxError { position, reason } = with_cause(mistake, &source.bytes);
                ConfigError::at(&source.path, &source.bytes, position, reason)
            }
            ParseFailure::Elsewhere(fault) => fault,
        })
    }
}

/// An error in the current file, or an already located error from an included file.
enum ParseFailure {
    Here(SyntaxError),
    Elsewhere(ConfigError),
}

impl From<SyntaxError> for ParseFailure {
    fn from(mistake: SyntaxError) -> ParseFailure {
        ParseFailure::Here(mistake)
    }
}

/// The parser for one file or environment variable.
struct Parser<'a, 'b> {
    lexer: Lexer<'a>,
    reading: &'a mut DocumentState<'b>,
    /// The stack of open maps and lists. The first is the file's root map.
    open: Vec<Open>,
    /// The number of open braces around the whole file. They do not create a map.
    braces: usize,
    /// The value of [`MapEntry::is_respelled`] for the entry being parsed.
    is_respelled: bool,
}

struct Open {
    container: Container,
    /// The position of the opening bracket.
    position: Position,
    weight: usize,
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
enum Next {
    Item,
    EndOfItem,
    Done,
}

impl<'a, 'b> Parser<'a, 'b> {
    fn new(lexer: Lexer<'a>, reading: &'a mut DocumentState<'b>) -> Parser<'a, 'b> {
        let root = Open::new(Container::Map(BTreeMap::new()), lexer.position());
        Parser {
            lexer,
            reading,
            open: vec![root],
            braces: 0,
            is_respelled: false,
        }
    }

    fn run(mut self) -> Result<Map, ParseFailure> {
        let mut next = Next::Item;
        loop {
            let is_list = matches!(self.innermost().container, Container::List(_));
            next = match next {
                Next::Item if is_list => self.element()?,
                Next::Item => self.entry()?,
                Next::EndOfItem => self.end_of_item()?,
                Next::Done => break,
            };
        }
        match self.open.swap_remove(0).close() {
            Value::Map(map) => Ok(Rc::into_inner(map).unwrap_or_default()),
            _ => unreachable!("the file's own container is a map"),
        }
    }

    /// Reads a key and the beginning of its value, or the end of a map or the file.
    fn entry(&mut self) -> Result<Next, ParseFailure> {
        self.skip_spaces_and_comments();
        let is_root = self.open.len() == 1;
        let position = self.lexer.position();
        match self.lexer.peek() {
            // If the whole file is wrapped in braces, nats-server does not require the closing one.
            None if is_root => return Ok(Next::Done),
            None => return Err(self.unclosed("map").into()),
            Some(b'{') if is_root => {
                self.lexer.take(b'{');
                self.braces += 1;
                self.check_depth(position, 0)?;
                return Ok(Next::Item);
            }
            Some(b'}') if is_root => return Ok(self.close_brace(position)?),
            Some(b'}') => return Ok(self.close()?),
            Some(b'=' | b':' | b']' | b'/') => {
                let found = self.lexer.found();
                let reason = format!("expected a key, but found {found}");
                return Err(self.lexer.mistake(reason).into());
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
        let has_separator = self.lexer.take(b'=') || self.lexer.take(b':');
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
    fn empty_value(&mut self, position: Position, key: &str, has_separator: bool) -> Lexed<Next> {
        let is_root = self.open.len() == 1;
        let may_be_empty = match self.lexer.peek() {
            None => is_root && has_separator,
            Some(b';') => true,
            Some(_) => is_root,
        };
        if !may_be_empty {
            let found = self.lexer.found();
            let reason = format!("expected a value for {key:?}, but found {found}");
            return Err(syntax_error_at(position, reason));
        }
        self.reading.unwritten.insert(position, Unwritten::Value);
        self.put(position, Value::Text("".into()))?;
        Ok(Next::EndOfItem)
    }

    /// Reads a value of a list, or the end of the list.
    fn element(&mut self) -> Result<Next, ParseFailure> {
        self.skip_spaces_and_comments();
        match self.lexer.peek() {
            None => Err(self.unclosed("list").into()),
            Some(b']') => Ok(self.close()?),
            Some(_) => self.value(),
        }
    }

    fn value(&mut self) -> Result<Next, ParseFailure> {
        let position = self.lexer.position();
        let container = match self.lexer.peek() {
            Some(b'{') => Container::Map(BTreeMap::new()),
            Some(b'[') => Container::List(Vec::new()),
            _ => {
                let before = self.lexer.unread();
                let value = match self.lexer.scalar()? {
                    Scalar::Value(value) => {
                        let typed = &before[..before.len() - self.lexer.unread().len()];
                        self.is_respelled |= value.is_respelling_of(typed.trim_ascii());
                        value
                    }
                    Scalar::Variable(name) => {
                        let value = self.variable(&name, position)?;
                        self.record_if_empty(name, &value);
                        value
                    }
                };
                self.put(position, value)?;
                return Ok(Next::EndOfItem);
            }
        };
        let _ = self.lexer.take(b'{') || self.lexer.take(b'[');
        self.open.push(Open::new(container, position));
        self.check_depth(position, 0)?;
        self.charge(position, VALUE_WEIGHT)?;
        Ok(Next::Item)
    }

    /// Records that the current key's value comes from an empty variable, which is a serious error
    /// for a secret.
    fn record_if_empty(&mut self, variable: String, value: &Value) {
        let is_empty = matches!(value, Value::Text(text) if text.is_empty());
        if is_empty && let Some((_, position)) = self.innermost().key {
            let variable = Unwritten::Variable(variable);
            self.reading.unwritten.insert(position, variable);
        }
    }

    /// Reads the separator after a value, or the bracket that closes a map or list.
    fn end_of_item(&mut self) -> Lexed<Next> {
        self.lexer.skip_blanks();
        if self.lexer.skip_comment() {
            return Ok(Next::Item);
        }
        let is_root = self.open.len() == 1;
        let is_list = matches!(self.innermost().container, Container::List(_));
        let position = self.lexer.position();
        match self.lexer.peek() {
            Some(b'\n' | b'\r' | b',') => {}
            Some(b';') if !is_list => {}
            Some(b']') if is_list => return self.close(),
            Some(b'}') if is_root => return self.close_brace(position),
            Some(b'}') if !is_list => return self.close(),
            None if is_root && self.braces == 0 => return Ok(Next::Done),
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
                return Err(self.lexer.mistake(format!(
                    "expected {expected} after a value, but found {}; strings with spaces need quotes",
                    self.lexer.found()
                )));
            }
        }
        for separator in [b',', b';'] {
            if self.lexer.take(separator) {
                break;
            }
        }
        Ok(Next::Item)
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
    fn close_brace(&mut self, position: Position) -> Lexed<Next> {
        self.lexer.take(b'}');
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
        Ok(Next::Item)
    }

    /// Consumes the closing bracket of the innermost map or list.
    fn close(&mut self) -> Lexed<Next> {
        let _ = self.lexer.take(b'}') || self.lexer.take(b']');
        if let Some(open) = self.open.pop() {
            let position = open.position;
            self.put_closed(position, open.close());
        }
        Ok(Next::EndOfItem)
    }

    fn unclosed(&mut self, what: &str) -> SyntaxError {
        let position = self.innermost().position;
        let sign = if what == "map" { '}' } else { ']' };
        syntax_error_at(
            position,
            format!("this {what} is not closed: the file ends without its '{sign}'"),
        )
    }

    fn innermost(&mut self) -> &mut Open {
        let last = self.open.len() - 1;
        &mut self.open[last]
    }

    /// Stores a value and charges its size against `EXPANDED_BYTES_MAX`.
    fn put(&mut self, position: Position, value: Value) -> Lexed<()> {
        self.check_depth(position, value.depth())?;
        self.charge(position, value.weight())?;
        self.put_closed(position, value);
        Ok(())
    }

    /// Stores a value whose contents have already been charged.
    fn put_closed(&mut self, position: Position, value: Value) {
        let order = self.reading.entries;
        let is_respelled = self.is_respelled;
        let open = self.innermost();
        open.weight = open.weight.saturating_add(value.weight());
        open.depth = open.depth.max(value.depth() + 1);
        match &mut open.container {
            Container::List(elements) => elements.push((position, value)),
            Container::Map(entries) => {
                let Some((key, position)) = open.key.take() else {
                    unreachable!("a value in a map follows its key");
                };
                open.weight = open.weight.saturating_add(key.len());
                let entry = MapEntry {
                    position,
                    value,
                    is_repeated: entries.contains_key(&key),
                    is_respelled,
                    order,
                    is_referenced: Cell::new(false),
                };
                entries.insert(key, entry);
                self.reading.entries += 1;
                self.is_respelled = false;
            }
        }
    }

    fn check_depth(&self, position: Position, more: usize) -> Lexed<()> {
        if self.open.len() + self.braces + more <= DEPTH_MAX + 1 {
            return Ok(());
        }
        let reason = format!("maps and lists are nested more than {DEPTH_MAX} levels deep");
        Err(syntax_error_at(position, reason))
    }

    fn charge(&mut self, position: Position, bytes: usize) -> Lexed<()> {
        let spent = &mut self.reading.expanded_bytes;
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

impl Open {
    fn new(container: Container, position: Position) -> Open {
        Open {
            container,
            position,
            weight: 0,
            depth: 1,
            key: None,
        }
    }

    fn close(self) -> Value {
        let weight = self.weight;
        let depth = self.depth;
        match self.container {
            Container::Map(entries) => Value::Map(Rc::new(Map {
                entries,
                weight,
                depth,
            })),
            Container::List(elements) => Value::List(Rc::new(List {
                elements,
                weight,
                depth,
            })),
        }
    }
}
