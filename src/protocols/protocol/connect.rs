//! The JSON of `CONNECT`. *Control path.*

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::error::Category;
use std::fmt;
use trunkline_base::go_json::fold;
use trunkline_configuration::config::websocket::CookieCredentials;
use trunkline_configuration::model::Secret;

/// The fields of `CONNECT`. A missing or null field keeps its previous value: the default, or that
/// of an earlier `CONNECT` on the same connection. This matches nats-server, which decodes every
/// `CONNECT` into the same struct.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConnectOptions {
    pub verbose: bool,
    pub pedantic: bool,
    pub echo: bool,
    /// The client understands `HMSG` and may send `HPUB`.
    pub headers: bool,
    pub no_responders: bool,
    /// If 1, the client receives asynchronous `INFO` updates. Values other than 0 and 1 are
    /// rejected.
    pub protocol: i64,
    pub name: Box<str>,
    pub lang: Box<str>,
    pub version: Box<str>,
    pub user: Box<str>,
    pub password: Secret,
    pub token: Secret,
    /// The public nkey of a user.
    pub nkey: Box<str>,
    /// The user's signature of the nonce in `INFO`.
    pub signature: Secret,
    /// The user JWT, in operator mode.
    pub jwt: Secret,
    /// The signature of a trusted proxy.
    pub proxy_signature: Secret,
    /// Obsolete. A client that sets it is rejected.
    pub account: Box<str>,
    pub new_account: bool,
}

const _: () = assert!(size_of::<ConnectOptions>() <= 160, "each client keeps one");

impl Default for ConnectOptions {
    /// nats-server's `defaultOpts`, which apply until the first `CONNECT`.
    fn default() -> ConnectOptions {
        ConnectOptions {
            verbose: true,
            pedantic: true,
            echo: true,
            headers: false,
            no_responders: false,
            protocol: 0,
            name: Box::default(),
            lang: Box::default(),
            version: Box::default(),
            user: Box::default(),
            password: Secret::default(),
            token: Secret::default(),
            nkey: Box::default(),
            signature: Secret::default(),
            jwt: Secret::default(),
            proxy_signature: Secret::default(),
            account: Box::default(),
            new_account: false,
        }
    }
}

impl ConnectOptions {
    /// Merges the fields of `json` into the options, with the semantics of Go's decoder:
    ///
    /// - Keys are case-insensitive, and the last duplicate wins.
    /// - Invalid UTF-8 and unpaired surrogates are replaced.
    /// - `null` changes nothing.
    ///
    /// # Errors
    /// If `json` is not an object with fields of the right types. The options are then unchanged.
    pub fn merge(&mut self, json: &[u8]) -> Result<(), InvalidConnect> {
        let text = String::from_utf8_lossy(json);
        let merged = self.merged(&text);
        *self = merged.or_else(|_| self.merged(&without_unpaired_surrogates(&text)))?;
        Ok(())
    }

    fn merged(&self, json: &str) -> Result<ConnectOptions, InvalidConnect> {
        let mut merged = self.clone();
        let mut reader = serde_json::Deserializer::from_str(json);
        let result = Merge(&mut merged)
            .deserialize(&mut reader)
            .and_then(|()| reader.end());
        result.map_err(|error| InvalidConnect {
            category: error.classify(),
            column: error.column(),
        })?;
        Ok(merged)
    }

    /// Fills in credentials from the client's cookies, where `CONNECT` omitted them.
    pub fn apply_cookies(&mut self, cookies: &CookieCredentials) {
        if self.jwt.is_empty() {
            self.jwt.clone_from(&cookies.jwt);
        }
        if self.user.is_empty() {
            self.user = (*cookies.user).into();
        }
        if self.password.is_empty() {
            self.password.clone_from(&cookies.password);
        }
        if self.token.is_empty() {
            self.token.clone_from(&cookies.token);
        }
    }

    /// The client's label in log lines: `v<version>:<lang>:<name>`, omitting empty parts.
    pub fn label(&self) -> String {
        let version = match &*self.version {
            "" => String::new(),
            version => format!("v{version}"),
        };
        let parts = [version.as_str(), &*self.lang, &*self.name];
        parts
            .into_iter()
            .filter(|part| !part.is_empty())
            .collect::<Vec<_>>()
            .join(":")
    }
}

/// Replaces each escaped unpaired surrogate with `\ufffd`, because serde_json rejects them.
fn without_unpaired_surrogates(text: &str) -> String {
    let mut output = String::with_capacity(text.len());
    let mut rest = text;
    while let Some(index) = rest.find('\\') {
        output.push_str(&rest[..index]);
        rest = &rest[index..];
        // One `\uXXXX` escape takes 6 bytes. A high surrogate followed by a low one is kept.
        let (replacement, len) = match (parse_escape(rest), rest.get(6..).and_then(parse_escape)) {
            (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (&rest[..12], 12),
            (Some(0xd800..=0xdfff), _) => ("\\ufffd", 6),
            // Another escape. Skips the escaped character too, which may be a backslash.
            _ => {
                let len = 1 + rest[1..].chars().next().map_or(0, char::len_utf8);
                (&rest[..len], len)
            }
        };
        output.push_str(replacement);
        rest = &rest[len..];
    }
    output.push_str(rest);
    output
}

/// The UTF-16 code unit of the `\uXXXX` at the start of the text.
fn parse_escape(text: &str) -> Option<u16> {
    let digits = text.strip_prefix("\\u")?.get(..4)?;
    u16::from_str_radix(digits, 16).ok()
}

/// The JSON of `CONNECT` is invalid. The error does not quote it, because it may contain secrets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct InvalidConnect {
    category: Category,
    /// The 1-based byte position of the error.
    column: usize,
}

impl fmt::Display for InvalidConnect {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let description = match self.category {
            Category::Data => "a value of the wrong type",
            Category::Eof => "the JSON ends unexpectedly",
            Category::Syntax | Category::Io => "no JSON",
        };
        write!(f, "{description}, at byte {}", self.column)
    }
}

/// Deserializes a JSON object into existing options. Unknown fields are skipped at any nesting
/// depth.
struct Merge<'a>(&'a mut ConnectOptions);

impl<'de> DeserializeSeed<'de> for Merge<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for Merge<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_unit<E>(self) -> Result<(), E> {
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut map: A) -> Result<(), A::Error> {
        let options = self.0;
        while let Some(key) = map.next_key::<String>()? {
            let map = &mut map;
            match fold(&key).as_str() {
                "verbose" => set(&mut options.verbose, map)?,
                "pedantic" => set(&mut options.pedantic, map)?,
                "echo" => set(&mut options.echo, map)?,
                "headers" => set(&mut options.headers, map)?,
                "no_responders" => set(&mut options.no_responders, map)?,
                "new_account" => set(&mut options.new_account, map)?,
                // Type-checked, and then discarded.
                "tls_required" => set(&mut false, map)?,
                "protocol" => set(&mut options.protocol, map)?,
                "name" => set(&mut options.name, map)?,
                "lang" => set(&mut options.lang, map)?,
                "version" => set(&mut options.version, map)?,
                "user" => set(&mut options.user, map)?,
                "pass" => set_secret(&mut options.password, map)?,
                "auth_token" => set_secret(&mut options.token, map)?,
                "nkey" => set(&mut options.nkey, map)?,
                "sig" => set_secret(&mut options.signature, map)?,
                "proxy_sig" => set_secret(&mut options.proxy_signature, map)?,
                "account" => set(&mut options.account, map)?,
                "jwt" => set_secret(&mut options.jwt, map)?,
                _ => _ = map.next_value::<IgnoredAny>()?,
            }
        }
        Ok(())
    }
}

/// Deserializes a field's value. `null` leaves the field unchanged.
fn set<'de, T: Deserialize<'de>, A: MapAccess<'de>>(
    field: &mut T,
    map: &mut A,
) -> Result<(), A::Error> {
    if let Some(value) = map.next_value::<Option<T>>()? {
        *field = value;
    }
    Ok(())
}

fn set_secret<'de, A: MapAccess<'de>>(field: &mut Secret, map: &mut A) -> Result<(), A::Error> {
    if let Some(value) = map.next_value::<Option<String>>()? {
        *field = Secret::new(value);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn missing_fields_keep_their_values() {
        let mut options = ConnectOptions::default();
        options
            .merge(br#"{"verbose":false,"lang":"go","version":"1.2","echo":null}"#)
            .expect("json");
        assert!(!options.verbose && options.pedantic && options.echo);
        options
            .merge(br#"{"Pedantic":true,"PEDANTIC":false,"name":"x","unknown":[1,{}]}"#)
            .expect("json");
        options.merge(b"null").expect("null is valid");
        assert!(!options.verbose && !options.pedantic);
        assert_eq!(options.label(), "v1.2:go:x");
    }

    #[test]
    fn unpaired_surrogates_are_replaced_as_in_go() {
        for (name, wanted) in [
            (r"a\ud800", "a\u{fffd}"),
            (r"\ud800\ud800b", "\u{fffd}\u{fffd}b"),
            (r"\ud83d\ude00\udc00", "\u{1f600}\u{fffd}"),
            (r"\uD800\n\u00fc", "\u{fffd}\n\u{fc}"),
            (r"\\ud800", r"\ud800"),
        ] {
            let mut options = ConnectOptions::default();
            let json = format!("{{\"name\":\"{name}\"}}");
            options.merge(json.as_bytes()).expect("json");
            assert_eq!(&*options.name, wanted, "{name}");
        }
        for bad in [
            r#"{"name":"\u12"}"#,
            r#"{"name":"\ud8"#,
            r#"{"name":"\"#,
            r#"{"name":"\u+123"}"#,
        ] {
            let result = ConnectOptions::default().merge(bad.as_bytes());
            assert!(result.is_err(), "{bad}");
        }
    }

    #[test]
    fn an_invalid_connect_changes_nothing() {
        let before = ConnectOptions::default();
        for bad in [
            "",
            "{",
            "[]x",
            "12",
            r#"{"verbose":"yes"}"#,
            r#"{"name":7}"#,
            "\u{0}",
        ] {
            let mut options = before.clone();
            assert!(options.merge(bad.as_bytes()).is_err(), "{bad}");
            assert_eq!(options, before);
        }
    }
}
