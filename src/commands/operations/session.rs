//! One run of a command: its arguments, its connection, and its exit status.

use super::table::{Column, show_rows, text};
use crate::description::{Description, option, switch};
use crate::output::{sanitize, show_error, show_line};
use clap::{Arg, ArgMatches};
use serde_json::{Value, json};
use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;
use trunkline_configuration::config::Identity;
use trunkline_contexts::context::Context;
use trunkline_live_migration::BlockingClient;

pub(super) type Result<T> = std::result::Result<T, String>;

/// Republishing takes longest: three steps, each of which may wait for an election.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(35);

/// A flag of the `nats` CLI that overrides a field of the context.
struct LoginFlag {
    name: &'static str,
    value_name: &'static str,
    variable: &'static str,
    field: &'static str,
    help: &'static str,
}

macro_rules! login_flags {
    ($($name:literal $value_name:literal $variable:literal $field:literal $help:literal;)+) => {
        &[$(LoginFlag {
            name: $name,
            value_name: $value_name,
            variable: $variable,
            field: $field,
            help: $help,
        }),+]
    };
}

const LOGIN_FLAGS: &[LoginFlag] = login_flags! {
    "context" "NAME" "NATS_CONTEXT" "context" "A context of the nats CLI; default: the selected one";
    "server" "URL" "NATS_URL" "url" "The server; default: nats://127.0.0.1:4222";
    "user" "NAME" "NATS_USER" "user" "The user, or a token if there is no password";
    "password" "TEXT" "NATS_PASSWORD" "password" "The user's password";
    "creds" "FILE" "NATS_CREDS" "creds" "User credentials";
    "nkey" "FILE" "NATS_NKEY" "nkey" "The seed of a user's nkey";
    "tlsca" "FILE" "NATS_CA" "ca" "The authorities of the servers";
    "tlscert" "FILE" "NATS_CERT" "cert" "The client's certificate";
    "tlskey" "FILE" "NATS_KEY" "key" "The key of that certificate";
};

/// A command's own arguments, followed by those that all commands have.
pub(super) fn with_common_flags(mut arguments: Vec<Arg>) -> Vec<Arg> {
    arguments.push(switch("json", "Print JSON instead of a table"));
    for flag in LOGIN_FLAGS {
        let help = format!("{} [${}]", flag.help, flag.variable);
        let short = (flag.name == "server").then_some('s');
        arguments.push(option(flag.name, flag.value_name, help).short(short));
    }
    arguments
}

pub(super) fn account_flag() -> Arg {
    let help = "Only this account. A user of the system account may name any";
    option("account", "NAME", help)
}

fn login(arguments: &ArgMatches) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    for flag in LOGIN_FLAGS {
        let given = arguments.get_one::<String>(flag.name).cloned();
        if let Some(value) = given.or_else(|| std::env::var(flag.variable).ok())
            && !value.is_empty()
        {
            fields.insert(flag.field.to_owned(), value);
        }
    }

    if let Some(selected) = Context::selected() {
        fields.entry("context".to_owned()).or_insert(selected);
    }
    if !fields.contains_key("password")
        && let Some(token) = fields.remove("user")
    {
        fields.insert("token".to_owned(), token);
    }
    fields
}

pub(super) struct Session {
    pub(super) arguments: ArgMatches,
    client: BlockingClient,
    is_incomplete: Cell<bool>,
}

impl Session {
    /// Connects, and runs `command`. Returns the exit code: 1 if its result is incomplete, and 2 if
    /// it failed.
    pub(super) fn run(
        description: &Description,
        identity: &Identity,
        args: &[String],
        command: fn(&Session) -> Result<()>,
    ) -> u8 {
        let arguments = description
            .to_clap(&identity.program)
            .get_matches_from(args);
        let name = format!("trunkline {}", description.name);

        let result = BlockingClient::connect(&name, &login(&arguments)).and_then(|client| {
            let session = Session {
                arguments,
                client,
                is_incomplete: Cell::new(false),
            };
            command(&session)?;
            Ok(session.is_incomplete.get())
        });
        match result {
            Ok(is_incomplete) => u8::from(is_incomplete),
            Err(reason) => {
                show_error(format_args!("{}: {}", identity.program, sanitize(reason)));
                2
            }
        }
    }

    /// The value of an argument, or an empty string.
    pub(super) fn argument(&self, name: &str) -> &str {
        let value = self.arguments.get_one::<String>(name);
        value.map_or("", String::as_str)
    }

    pub(super) fn is_json(&self) -> bool {
        self.arguments.get_flag("json")
    }

    pub(super) fn show(&self, columns: &[Column], rows: &[Value], if_empty: &str) {
        if self.is_json() {
            show_line(format_args!("{:#}", json!(rows)));
        } else if rows.is_empty() {
            show_line(if_empty);
        } else {
            show_rows(columns, rows);
        }
    }

    /// Reports what the result lacks, and lets the command go on.
    pub(super) fn report_incomplete(&self, reason: String) {
        self.is_incomplete.set(true);
        show_error(sanitize(reason));
    }

    /// Sends a JetStream request. The response may hold an `error`.
    pub(super) fn api_response(&self, request: &str, body: &Value) -> Result<Value> {
        self.response(&self.client.api_subject(request), body)
    }

    pub(super) fn api(&self, request: &str, body: &Value) -> Result<Value> {
        accepted(self.api_response(request, body)?)
    }

    /// Sends a request to a service under `$TRUNKLINE`, and returns its data.
    pub(super) fn service(&self, name: &str, body: &Value) -> Result<Value> {
        let response = self.response(&format!("$TRUNKLINE.{name}"), body);
        let response = response.map_err(|reason| {
            if reason.starts_with("no responders") {
                format!("{reason}: this needs Trunkline 0.8 or later, with a system account")
            } else {
                reason
            }
        });
        let mut response = accepted(response?)?;

        // These services are not routed to other domains.
        let prefix = self.client.api_subject("");
        let own_prefix = format!("$JS.{}.API.", text(&response["server"]["domain"]));
        if prefix != "$JS.API." && prefix != own_prefix {
            return Err(format!(
                "the context uses the JetStream at {prefix}>, but this needs a connection to one \
                 of its own servers and accounts"
            ));
        }
        Ok(response["data"].take())
    }

    fn response(&self, subject: &str, body: &Value) -> Result<Value> {
        let payload = self
            .client
            .request(subject, &body.to_string(), RESPONSE_TIMEOUT)?;
        match serde_json::from_slice(&payload) {
            Ok(response @ Value::Object(_)) => Ok(response),
            _ => Err(format!("the response to {subject} is not a JSON object")),
        }
    }

    /// All rows of one of the console's lists.
    pub(super) fn list(&self, of: &str, search: &str) -> Result<Vec<Value>> {
        let account = self.argument("account");
        let mut rows = Vec::new();
        loop {
            let body =
                json!({"of": of, "account": account, "search": search, "offset": rows.len()});
            let page = self.service("LIST", &body)?;
            if page["silent"] != 0 && !self.is_incomplete.get() {
                let servers = text(&page["silent_servers"]);
                self.report_incomplete(format!("Rows may be missing: no response from {servers}"));
            }

            let new_rows = page["rows"].as_array().map_or(&[][..], Vec::as_slice);
            rows.extend_from_slice(new_rows);
            if new_rows.is_empty() || page["total"].as_u64() <= Some(rows.len() as u64) {
                return Ok(rows);
            }
        }
    }
}

/// Turns the error in a response into an `Err`.
pub(super) fn accepted(response: Value) -> Result<Value> {
    match response.get("error") {
        Some(error) => Err(text(&error["description"])),
        None => Ok(response),
    }
}
