//! Parses the options in a request's body: which servers it addresses, and the arguments of a
//! monitoring page.
//!
//! Names, types and error messages match nats-server's option structs (`events.go`, `monitor.go`).

use serde_json::{Map, Value};
use std::collections::BTreeMap;
use trunkline_base::go_json::{OrderedJson, fold};
use trunkline_base::json_errors;
use trunkline_protocols::protocol::info::ServerInfo;

/// The schema of one kind of request: its options, in addition to those of [`Filter`].
#[derive(Debug)]
pub(super) struct RequestSchema {
    /// The name of nats-server's struct, for error messages.
    pub(super) name: &'static str,
    pub(super) fields: &'static [Field],
}

/// An option: its name, its type, and the page argument that it maps to.
pub(super) type Field = (&'static str, OptionType, &'static str);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OptionType {
    Text,
    /// A sort order. It is a string, but nats-server's error messages give it its own type name.
    Sort,
    Bool,
    /// A boolean that sets the argument `subs` to this value.
    Subscriptions(&'static str),
    Integer,
    Unsigned,
    /// A number that selects open, closed or all connections.
    State,
    /// A duration in nanoseconds.
    Duration,
    TextList,
}

/// Selects the servers that a request addresses. Other servers do not respond.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Filter {
    name: String,
    cluster: String,
    host: String,
    domain: String,
    tags: Vec<String>,
    is_exact: bool,
}

/// The options of one request.
#[derive(Debug, Default)]
pub(super) struct Options {
    pub(super) filter: Filter,
    /// The arguments of a page.
    pub(super) arguments: BTreeMap<&'static str, Vec<String>>,
}

const FILTER_FIELDS: &[Field] = &[
    ("server_name", OptionType::Text, ""),
    ("cluster", OptionType::Text, ""),
    ("host", OptionType::Text, ""),
    ("exact_match", OptionType::Bool, ""),
    ("tags", OptionType::TextList, ""),
    ("domain", OptionType::Text, ""),
];

/// The option that asks a server with `strict_compatibility` to include the fields that nats-server
/// lacks.
const TRUNKLINE_FIELDS: &[Field] = &[("trunkline", OptionType::Bool, "trunkline")];

impl RequestSchema {
    /// Parses a body. An empty body has no options.
    ///
    /// # Errors
    /// The error, worded as in Go.
    pub(super) fn parse(&self, body: &[u8]) -> Result<Options, String> {
        let mut options = Options::default();
        if body.is_empty() {
            return Ok(options);
        }

        let fields = match json_errors::parse_as(body)? {
            OrderedJson::Object(fields) => fields,
            OrderedJson::Scalar(Value::Null) => return Ok(options),
            other => {
                let kind = go_kind(&other.into());
                let name = self.name;
                return Err(format!(
                    "json: cannot unmarshal {kind} into Go value of type server.{name}"
                ));
            }
        };

        let object = self.extract_known(fields)?;
        options.filter = Filter::from_object(&object);
        for (name, kind, argument) in self.fields.iter().chain(TRUNKLINE_FIELDS) {
            let values = object
                .get(*name)
                .map_or_else(Vec::new, |value| kind.to_argument_values(value));
            if !values.is_empty() {
                options.arguments.insert(argument, values);
            }
        }
        Ok(options)
    }

    /// Extracts the known options from `fields`, keyed by their canonical names. As in Go, the last
    /// of duplicate keys wins, and `null` affects only lists. A value of the wrong type is
    /// rejected.
    fn extract_known(
        &self,
        fields: Vec<(String, OrderedJson)>,
    ) -> Result<Map<String, Value>, String> {
        let struct_name = self.name;
        let mut object = Map::new();
        for (key, raw_value) in fields {
            let key = fold(&key);
            let mut schema_fields = self
                .fields
                .iter()
                .chain(FILTER_FIELDS)
                .chain(TRUNKLINE_FIELDS);
            let Some((name, kind, _)) = schema_fields.find(|(name, ..)| *name == key) else {
                continue;
            };

            let value = Value::from(raw_value);
            kind.check(&value).map_err(|(found, kind)| {
                format!("json: cannot unmarshal {found} into Go struct field {struct_name}.{name} of type {kind}")
            })?;
            for (index, element) in value.as_array().into_iter().flatten().enumerate() {
                OptionType::Text.check(element).map_err(|(found, kind)| {
                    format!(
                        "json: cannot unmarshal {found} into {struct_name}.{name}.{index} of type {kind}"
                    )
                })?;
            }

            if !value.is_null() || *kind == OptionType::TextList {
                object.insert(key, value);
            }
        }
        Ok(object)
    }
}

impl OptionType {
    /// Checks that `value` has this type.
    ///
    /// # Errors
    /// Go's names for the actual and the expected type.
    fn check(self, value: &Value) -> Result<(), (String, &'static str)> {
        let (type_matches, expected) = match self {
            OptionType::Text => (value.is_string(), "string"),
            OptionType::Sort => (value.is_string(), "server.SortOpt"),
            OptionType::Bool | OptionType::Subscriptions(_) => (value.is_boolean(), "bool"),
            OptionType::TextList => (value.is_array(), "[]string"),
            OptionType::Integer => (value.is_i64(), "int"),
            OptionType::State => (value.is_i64(), "server.ConnState"),
            OptionType::Duration => (value.is_i64(), "time.Duration"),
            OptionType::Unsigned => (value.is_u64(), "uint64"),
        };

        let wants_number = matches!(
            self,
            OptionType::Integer | OptionType::State | OptionType::Duration | OptionType::Unsigned
        );
        if type_matches || value.is_null() {
            return Ok(());
        }
        match value {
            Value::Number(number) if wants_number => Err((format!("number {number}"), expected)),
            other => Err((go_kind(other).to_owned(), expected)),
        }
    }

    /// Converts a value to page arguments. Empty and false values produce none.
    fn to_argument_values(self, value: &Value) -> Vec<String> {
        let argument_value = match (self, value) {
            (OptionType::TextList, Value::Array(texts)) => {
                let texts = texts.iter().filter_map(Value::as_str);
                return texts.map(str::to_owned).collect();
            }
            (OptionType::Subscriptions(argument), Value::Bool(true)) => argument.to_owned(),
            (_, Value::Bool(true)) => "true".to_owned(),
            (OptionType::State, Value::Number(state)) => match state.as_i64() {
                Some(1) => "closed".to_owned(),
                Some(2) => "any".to_owned(),
                _ => "open".to_owned(),
            },
            (_, Value::Number(number)) => number.to_string(),
            (_, Value::String(text)) if !text.is_empty() => text.clone(),
            _ => return Vec::new(),
        };
        vec![argument_value]
    }
}

/// Go's name for the type of a value.
fn go_kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
        Value::String(_) => "string",
        Value::Array(_) => "array",
        Value::Object(_) => "object",
    }
}

impl Filter {
    fn from_object(object: &Map<String, Value>) -> Filter {
        let text = |name: &str| {
            let text = object.get(name).and_then(Value::as_str);
            text.unwrap_or_default().to_owned()
        };
        Filter {
            name: text("server_name"),
            cluster: text("cluster"),
            host: text("host"),
            domain: text("domain"),
            tags: object.get("tags").map_or_else(Vec::new, |tags| {
                OptionType::TextList.to_argument_values(tags)
            }),
            is_exact: object.get("exact_match") == Some(&Value::Bool(true)),
        }
    }

    /// Whether the filter matches the server with this `INFO`.
    pub(super) fn matches(&self, info: &ServerInfo) -> bool {
        let field_matches = |filter: &str, value: &str| match (filter, self.is_exact) {
            ("", _) => true,
            (filter, true) => filter == value,
            (filter, false) => value.contains(filter),
        };
        field_matches(&self.name, &info.server_name)
            && field_matches(&self.host, &info.host)
            && field_matches(&self.cluster, &info.topology.cluster)
            && (self.domain.is_empty() || self.domain == info.domain)
            && self.tags.iter().all(|tag| info.labels.has_tag(tag))
    }
}

impl Options {
    /// The first value of an argument, or an empty string.
    pub(super) fn text(&self, argument: &str) -> &str {
        let values = self.arguments.get(argument);
        values
            .and_then(|values| values.first())
            .map_or("", String::as_str)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::config;

    const FORM: RequestSchema = RequestSchema {
        name: "ConnzEventOptions",
        fields: &[
            ("sort", OptionType::Sort, "sort"),
            ("auth", OptionType::Bool, "auth"),
            ("subscriptions", OptionType::Subscriptions("true"), "subs"),
            ("limit", OptionType::Integer, "limit"),
            ("cid", OptionType::Unsigned, "cid"),
            ("state", OptionType::State, "state"),
            ("accounts", OptionType::TextList, "acc"),
        ],
    };

    #[test]
    fn values_become_arguments() {
        let body = br#"{"sort":"cid","AUTH":true,"subscriptions":true,"limit":-5,"cid":7,"state":1,
            "accounts":["a","b"],"unknown":{}}"#;
        let options = FORM.parse(body).expect("right");
        for (name, value) in [
            ("sort", "cid"),
            ("auth", "true"),
            ("subs", "true"),
            ("limit", "-5"),
            ("cid", "7"),
            ("state", "closed"),
            ("acc", "a"),
            ("other", ""),
        ] {
            assert_eq!(options.text(name), value, "{name}");
        }
        assert_eq!(options.arguments["acc"], ["a", "b"]);
        for nothing in [
            "",
            "null",
            "{}",
            r#"{"sort":null,"auth":false,"accounts":[],"sort":""}"#,
        ] {
            let options = FORM.parse(nothing.as_bytes()).expect("right");
            assert!(options.arguments.is_empty(), "{nothing}");
        }
    }

    #[test]
    fn wrong_types_are_reported_like_go() {
        let field = "into Go struct field ConnzEventOptions.";
        for (body, text) in [
            (
                "[]",
                "array into Go value of type server.ConnzEventOptions".to_owned(),
            ),
            (
                "\"\"",
                "string into Go value of type server.ConnzEventOptions".to_owned(),
            ),
            (
                r#"{"limit":"x"}"#,
                format!("string {field}limit of type int"),
            ),
            (
                r#"{"limit":1.5}"#,
                format!("number 1.5 {field}limit of type int"),
            ),
            (
                r#"{"cid":-1}"#,
                format!("number -1 {field}cid of type uint64"),
            ),
            (
                r#"{"sort":1}"#,
                format!("number {field}sort of type server.SortOpt"),
            ),
            (
                r#"{"tags":"a"}"#,
                format!("string {field}tags of type []string"),
            ),
            (
                r#"{"tags":["a",5]}"#,
                "number into ConnzEventOptions.tags.1 of type string".to_owned(),
            ),
            (
                r#"{"auth":"x","limit":"y"}"#,
                format!("string {field}auth of type bool"),
            ),
        ] {
            let found = FORM.parse(body.as_bytes()).expect_err("wrong");
            assert_eq!(found, format!("json: cannot unmarshal {text}"), "{body}");
        }
        for body in [
            r#"{"limit":99999999999999999999}"#,
            r#"{"limit":"y","auth":"x"}"#,
        ] {
            assert!(FORM.parse(body.as_bytes()).is_err(), "{body}");
        }
    }

    #[test]
    fn a_filter_selects_servers() {
        let mut options = config::Options {
            server_name: Some("srv".to_owned()),
            host: "127.0.0.1".to_owned(),
            jetstream: Some(config::Jetstream {
                domain: "hub".to_owned(),
                ..config::Jetstream::default()
            }),
            ..config::Options::default()
        };
        options.labels.add_tag("az:1");
        options.labels.add_tag("ssd");
        let info = ServerInfo::new(&options, "N");
        for (body, field_matches) in [
            ("{}", true),
            (r#"{"server_name":"sr"}"#, true),
            (r#"{"server_name":"sr","exact_match":true}"#, false),
            (r#"{"server_name":"srv","exact_match":true}"#, true),
            (r#"{"server_name":"x"}"#, false),
            (r#"{"host":"127"}"#, true),
            (r#"{"host":"10."}"#, false),
            (r#"{"cluster":"c"}"#, false),
            (r#"{"domain":"hu"}"#, false),
            (r#"{"domain":"hub"}"#, true),
            (r#"{"tags":["t"]}"#, false),
            (r#"{"tags":[]}"#, true),
            (r#"{"tags":["SSD"]}"#, true),
            (r#"{"tags":["ssd","az:1"]}"#, true),
            (r#"{"tags":["ssd","az:2"]}"#, false),
            (r#"{"tags":["ss"]}"#, false),
        ] {
            let options = FORM.parse(body.as_bytes()).expect("right");
            let matches = options.filter.matches(&info);
            assert_eq!(matches, field_matches, "{body}");
        }
    }
}
