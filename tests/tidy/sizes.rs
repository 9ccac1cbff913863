//! How large types are: a type that keeps growing is two types.
//!
//! Methods count over all `impl` blocks of a folder of `src`, so that a second file does not hide
//! them. The sources are formatted by rustfmt, and this reader relies on its indentation.

use crate::reader::{Source, words};
use std::collections::BTreeMap;

/// Methods with a `self` receiver, and fields.
pub(crate) const METHODS_MAX: usize = 60;
pub(crate) const FIELDS_MAX: usize = 20;

/// Types that may be larger: folder of `src`, name, and the reason.
pub(crate) const LARGE_TYPES: &[(&str, &str, &str)] = &[
    ("config", "Cluster", "one field for each key of the block"),
    (
        "jetstream",
        "ConsumerConfig",
        "one field for each field of nats-server's JSON",
    ),
    (
        "jetstream",
        "Stream",
        "its files are rooms of their own: publishes, requests, consumers and retention",
    ),
    (
        "jetstream",
        "StreamConfig",
        "one field for each field of nats-server's JSON",
    ),
    (
        "monitor",
        "ConnectionEntry",
        "one field for each field of nats-server's page",
    ),
    (
        "monitor",
        "RouteEntry",
        "one field for each field of nats-server's page",
    ),
    (
        "monitor",
        "Statistics",
        "one field for each field of nats-server's JSON",
    ),
    (
        "monitor",
        "Varz",
        "one field for each field of nats-server's page",
    ),
    (
        "protocol",
        "Fields",
        "one field for each field of nats-server's `INFO`",
    ),
    (
        "protocol",
        "RouteInfo",
        "one field for each field of nats-server's `INFO`",
    ),
];

/// Methods and fields of one type.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Size {
    pub(crate) methods: usize,
    pub(crate) fields: usize,
}

impl Size {
    pub(crate) fn is_large(self) -> bool {
        self.methods > METHODS_MAX || self.fields > FIELDS_MAX
    }
}

/// The sizes of all types in `src`, by folder and name.
pub(crate) fn sizes(sources: &[Source]) -> BTreeMap<(String, String), Size> {
    let mut sizes: BTreeMap<(String, String), Size> = BTreeMap::new();
    for source in sources {
        let Some(room) = source.room() else { continue };
        let (mut current, mut fields) = (None, 0);
        let mut lines = source.lines_before_tests();
        while let Some(line) = lines.next() {
            if line == "}" {
                current = None;
            } else if let Some(name) = struct_name(line) {
                current = Some((Part::Struct, (room.to_owned(), name)));
                fields = 0;
            } else if line.starts_with("impl") {
                let header = until(line, &mut lines, &["{", "{}"]);
                let name = implemented_type(&header).filter(|_| !header.ends_with("{}"));
                current = name.map(|name| (Part::Impl, (room.to_owned(), name)));
            } else if let Some((part, key)) = &current
                && let Some(item) = line.strip_prefix("    ")
                && !item.starts_with([' ', '#', ')', ']', '}'])
            {
                let size = sizes.entry(key.clone()).or_default();
                match part {
                    // Two files of a folder may have private types of the same name.
                    Part::Struct => {
                        fields += usize::from(item.contains(':'));
                        size.fields = size.fields.max(fields);
                    }
                    Part::Impl if !words(item, "fn").is_empty() => {
                        let signature = until(item, &mut lines, &["{", ";", "}"]);
                        size.methods += usize::from(!words(&signature, "self").is_empty());
                    }
                    Part::Impl => {}
                }
            }
        }
    }
    sizes
}

#[derive(Clone, Copy)]
enum Part {
    Struct,
    Impl,
}

/// The line and those after it, up to one that ends in one of `ends`.
fn until<'a>(line: &str, lines: &mut impl Iterator<Item = &'a str>, ends: &[&str]) -> String {
    let mut text = line.trim_end().to_owned();
    while !ends.iter().any(|end| text.ends_with(end)) {
        let Some(next) = lines.next() else { break };
        text.push(' ');
        text.push_str(next.trim());
    }
    text
}

/// The name of a struct whose fields follow.
fn struct_name(line: &str) -> Option<String> {
    let is_item = line.starts_with("pub") || line.starts_with("struct ");
    let (_, rest) = line.split_once("struct ").filter(|_| is_item)?;
    line.ends_with('{').then(|| first_name(rest))
}

/// The type in the header of an `impl` block.
fn implemented_type(header: &str) -> Option<String> {
    let header = header.replace("->", "  ");
    let target = match header.split_once(" for ") {
        Some((_, target)) => target,
        None => after_generics(header.strip_prefix("impl")?),
    };
    let path = target.trim_start().split(['<', ' ']).next()?;
    path.rsplit("::").next().map(str::to_owned)
}

fn after_generics(text: &str) -> &str {
    let mut depth = 0;
    let end = text.char_indices().find_map(|(at, c)| {
        match c {
            '<' => depth += 1,
            '>' => depth -= 1,
            _ => {}
        }
        (depth == 0).then_some(at)
    });
    match text.starts_with('<') {
        true => end.map_or("", |end| &text[end + 1..]),
        false => text,
    }
}

fn first_name(text: &str) -> String {
    text.chars()
        .take_while(|c| c.is_alphanumeric() || *c == '_')
        .collect()
}
