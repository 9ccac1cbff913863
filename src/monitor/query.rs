//! Query parameters. Parsing and error messages match Go's and nats-server's.

use super::path::percent_decode;
use super::reply::Rejection;
use std::collections::BTreeMap;
use std::num::IntErrorKind;
use trunkline_base::go_text::go_quote;

/// The decoded parameters, in request order.
#[derive(Debug, Default)]
pub struct Query(Vec<(String, String)>);

impl Query {
    /// Parses a query string. Like Go's `net/url`, it drops pairs that contain a semicolon or an
    /// invalid escape.
    pub fn parse(text: &str) -> Query {
        let pairs = text
            .split('&')
            .filter(|pair| !pair.is_empty() && !pair.contains(';'))
            .filter_map(|pair| {
                let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
                Some((decode(name)?, decode(value)?))
            });
        Query(pairs.collect())
    }

    /// Builds a query from already decoded parameters.
    pub fn from_arguments(arguments: &BTreeMap<&'static str, Vec<String>>) -> Query {
        let mut pairs = Vec::new();
        for (name, values) in arguments {
            for value in values {
                pairs.push(((*name).to_owned(), value.clone()));
            }
        }
        Query(pairs)
    }

    /// Encodes the parameters as a query string.
    pub fn encoded(&self) -> String {
        form_urlencoded::Serializer::new(String::new())
            .extend_pairs(&self.0)
            .finish()
    }

    /// Replaces all values of the parameter.
    pub fn set(&mut self, name: &str, value: &str) {
        self.0.retain(|(key, _)| key != name);
        self.0.push((name.to_owned(), value.to_owned()));
    }

    /// The first value of the parameter, or an empty string if it is absent.
    pub fn text(&self, name: &str) -> &str {
        let found = self.0.iter().find(|(key, _)| key == name);
        found.map_or("", |(_, value)| value)
    }

    pub fn boolean(&self, name: &str) -> Result<bool, Rejection> {
        match self.text(name) {
            "" | "0" | "f" | "F" | "FALSE" | "false" | "False" => Ok(false),
            "1" | "t" | "T" | "TRUE" | "true" | "True" => Ok(true),
            value => Err(Rejection::BadRequest(format!(
                "Error decoding boolean for '{name}': strconv.ParseBool: parsing {}: invalid syntax",
                go_quote(value)
            ))),
        }
    }

    /// An integer parameter. Zero if it is absent.
    pub fn integer(&self, name: &str) -> Result<i64, Rejection> {
        let value = self.text(name);
        match value.parse::<i64>() {
            Ok(number) => Ok(number),
            Err(_) if value.is_empty() => Ok(0),
            Err(error) => Err(Rejection::BadRequest(format!(
                "Error decoding int for '{name}': strconv.Atoi: parsing {}: {}",
                go_quote(value),
                go_reason(error.kind())
            ))),
        }
    }

    /// An unsigned integer parameter. Zero if it is absent.
    pub fn unsigned(&self, name: &str) -> Result<u64, Rejection> {
        let value = self.text(name);
        let reason = match value.parse::<u64>() {
            // Unlike Rust, Go's `ParseUint` rejects a leading `+`.
            Ok(_) if value.starts_with('+') => "invalid syntax",
            Ok(number) => return Ok(number),
            Err(_) if value.is_empty() => return Ok(0),
            Err(error) => go_reason(error.kind()),
        };
        Err(Rejection::BadRequest(format!(
            "Error decoding uint64 for '{name}': strconv.ParseUint: parsing {}: {reason}",
            go_quote(value)
        )))
    }

    /// Whether subscriptions are listed, and with how much detail.
    pub fn subscriptions(&self) -> Result<Subscriptions, Rejection> {
        if self.text("subs").eq_ignore_ascii_case("detail") {
            return Ok(Subscriptions::Detail);
        }
        Ok(if self.boolean("subs")? {
            Subscriptions::Subjects
        } else {
            Subscriptions::None
        })
    }

    /// The `offset` and `limit` parameters.
    pub fn page(&self) -> Result<Page, Rejection> {
        let offset = usize::try_from(self.integer("offset")?).unwrap_or(0);
        let limit = usize::try_from(self.integer("limit")?).unwrap_or(0);
        let limit = if limit == 0 { DEFAULT_LIMIT } else { limit };
        Ok(Page { offset, limit })
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Subscriptions {
    None,
    Subjects,
    Detail,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Page {
    pub offset: usize,
    pub limit: usize,
}

impl Page {
    /// Returns this page of `list`.
    pub(super) fn slice<T>(self, mut list: Vec<T>) -> Vec<T> {
        list.truncate(self.offset.saturating_add(self.limit));
        list.drain(..self.offset.min(list.len()));
        list
    }
}

/// nats-server's default page size.
pub(super) const DEFAULT_LIMIT: usize = 1024;

/// The text that Go's `strconv` uses for this kind of error.
fn go_reason(kind: &IntErrorKind) -> &'static str {
    match kind {
        IntErrorKind::PosOverflow | IntErrorKind::NegOverflow => "value out of range",
        _ => "invalid syntax",
    }
}

/// Decodes a name or a value. Returns `None` if it has an invalid escape.
fn decode(text: &str) -> Option<String> {
    percent_decode(&text.replace('+', " "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bad(text: &str) -> Rejection {
        Rejection::BadRequest(text.to_owned())
    }

    #[test]
    fn pairs_are_decoded_and_broken_ones_omitted() {
        let query = Query::parse("a=1%2B1&b=x+y&&a=2&c&d=%zz&e=1;f=2&%41=big&g=%");
        assert_eq!(query.text("a"), "1+1", "the first counts");
        assert_eq!(
            (query.text("b"), query.text("c"), query.text("A")),
            ("x y", "", "big")
        );
        for left_out in ["d", "e", "f", "g"] {
            assert_eq!(query.text(left_out), "", "{left_out}");
        }
    }

    #[test]
    fn wrong_values_have_nats_servers_errors() {
        let query = Query::parse(
            "b=maybe&i=x&h=0x10&big=99999999999999999999&u=-1&p=%2B5&small=-99999999999999999999",
        );
        assert_eq!(
            query.boolean("b"),
            Err(bad(
                "Error decoding boolean for 'b': strconv.ParseBool: parsing \"maybe\": invalid syntax"
            ))
        );
        assert_eq!(
            query.integer("i"),
            Err(bad(
                "Error decoding int for 'i': strconv.Atoi: parsing \"x\": invalid syntax"
            ))
        );
        assert!(query.integer("h").is_err());
        assert_eq!(
            query.integer("big"),
            Err(bad(
                "Error decoding int for 'big': strconv.Atoi: parsing \"99999999999999999999\": value out of range"
            ))
        );
        assert_eq!(
            query.integer("small"),
            Err(bad(
                "Error decoding int for 'small': strconv.Atoi: parsing \"-99999999999999999999\": value out of range"
            ))
        );
        assert_eq!(
            query.unsigned("u"),
            Err(bad(
                "Error decoding uint64 for 'u': strconv.ParseUint: parsing \"-1\": invalid syntax"
            ))
        );
        assert!(query.unsigned("p").is_err(), "Go takes no sign here");
        assert_eq!(query.integer("p"), Ok(5));
        assert_eq!(
            (
                query.integer("none"),
                query.unsigned("none"),
                query.boolean("none")
            ),
            (Ok(0), Ok(0), Ok(false))
        );
    }

    #[test]
    fn a_page_never_exceeds_its_list() {
        let page = |text: &str| Query::parse(text).page().expect("numbers");
        let list = || (0..10).collect::<Vec<u8>>();
        assert_eq!(page("").slice(list()), list());
        assert_eq!(page("offset=3&limit=2").slice(list()), [3, 4]);
        assert_eq!(page("offset=10").slice(list()), [0u8; 0]);
        assert_eq!(
            page("offset=9223372036854775807&limit=9223372036854775807").slice(list()),
            [0u8; 0]
        );
        assert_eq!(
            page("offset=-4&limit=-1"),
            Page {
                offset: 0,
                limit: DEFAULT_LIMIT
            }
        );
    }
}
