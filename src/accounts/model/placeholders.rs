//! Substitutes `{{name}}` and `{{claim(…)}}` in permissions. *Control path*, once per user or
//! login.
//!
//! Invariant: a value stays within one subject token, and the escaping is injective. A value
//! therefore cannot widen a subject or reach one of the server's own subjects.

use super::{AssetKind, Permissions};
use std::fmt::Write;

/// Resolves a placeholder to its value, or returns the reason why it has none.
type Values<'a> = dyn FnMut(&str) -> Result<String, String> + 'a;

/// Escapes a value for use in a subject token, by percent-encoding special characters.
pub fn as_token(value: &str) -> String {
    let mut token = String::with_capacity(value.len());
    for (at, byte) in value.bytes().enumerate() {
        let is_special = b".*>%{}".contains(&byte) || at == 0 && b"$_".contains(&byte);
        if byte.is_ascii_graphic() && !is_special {
            token.push(byte.into())
        } else {
            write!(token, "%{byte:02X}").expect("writing to a String cannot fail")
        }
    }
    token
}

/// Escapes a value for use in a bucket key. Clients reject `%` and most other punctuation in keys,
/// so the escape character is `=`.
fn as_key(value: &str) -> String {
    let mut key = String::with_capacity(value.len());
    for byte in value.bytes() {
        if byte.is_ascii_alphanumeric() || b"-_/".contains(&byte) {
            key.push(byte.into())
        } else {
            write!(key, "={byte:02X}").expect("writing to a String cannot fail")
        }
    }
    key
}

/// Escapes a value for a key as release 0.4 did, unless the result could collide with the key of
/// another value.
fn as_legacy_key(value: &str) -> String {
    let is_escape =
        |it: &[u8]| it[0] == b'=' && it[1..].iter().all(|it| b"0123456789ABCDEF".contains(it));
    if value.as_bytes().windows(3).any(is_escape) {
        as_key(value)
    } else {
        as_token(value)
    }
}

pub(super) fn fill(text: &str, values: &mut Values<'_>) -> Result<String, String> {
    fill_with(text, values, as_token)
}

/// Substitutes the placeholders in a list of subjects or keys. If release 0.4 escaped a key
/// differently, that form is added to the list too.
fn fill_all(
    texts: &mut Vec<String>,
    are_keys: bool,
    values: &mut Values<'_>,
) -> Result<(), String> {
    let mut former = Vec::new();
    for text in texts.iter_mut().filter(|text| text.contains("{{")) {
        let before = text.split("{{").next().unwrap_or_default();
        // In a subject, a placeholder after `$KV.<bucket>.` is part of a key too.
        if are_keys
            || before
                .split_once("$KV.")
                .is_some_and(|(_, rest)| rest.contains('.'))
        {
            let other = fill_with(text, values, as_legacy_key)?;
            *text = fill_with(text, values, as_key)?;
            former.extend((other != *text).then_some(other));
        } else {
            *text = fill(text, values)?;
        }
    }
    texts.append(&mut former);
    Ok(())
}

fn fill_with(
    text: &str,
    values: &mut Values<'_>,
    escape: fn(&str) -> String,
) -> Result<String, String> {
    let mut filled = String::new();
    let mut rest = text;
    while let Some((before, after)) = rest.split_once("{{") {
        let unclosed = || format!("{text:?} has an unterminated placeholder");
        let (placeholder, after) = after.split_once("}}").ok_or_else(unclosed)?;
        let value = values(placeholder)?;
        if value.is_empty() {
            return Err(format!("the value of {{{{{placeholder}}}}} is empty"));
        }
        filled += before;
        filled += &escape(&value);
        rest = after;
    }
    Ok(filled + rest)
}

impl Permissions {
    /// Substitutes the user's name. Placeholders are expanded only in permissions that have grants.
    ///
    /// # Errors
    /// If a placeholder is unknown.
    pub fn of_user(self, name: &str) -> Result<Permissions, String> {
        let no_claim = |_: &str| Err("claims are available only in OIDC rules".to_owned());
        match self.grants {
            Some(_) => self.filled(name, &no_claim),
            None => Ok(self),
        }
    }

    /// Substitutes the user's name and claims, whether or not the permissions have grants.
    ///
    /// # Errors
    /// If a placeholder is unknown or has no value.
    pub fn filled(
        mut self,
        name: &str,
        claim: &dyn Fn(&str) -> Result<String, String>,
    ) -> Result<Permissions, String> {
        let mut values = |placeholder: &str| {
            let path = placeholder.strip_prefix("claim(");
            match (placeholder, path.and_then(|path| path.strip_suffix(')'))) {
                ("name" | "name()", _) => Ok(name.to_owned()),
                (_, Some(path)) => claim(path),
                _ => Err(format!(
                    "{{{{{placeholder}}}}} is unknown; write {{{{name}}}}, or for OIDC {{{{claim(NAME)}}}}"
                )),
            }
        };
        for rules in [&mut self.publish, &mut self.subscribe] {
            for list in rules.allow.iter_mut().chain([&mut rules.deny]) {
                // `false`: these are subjects, not bucket keys.
                fill_all(list, false, &mut values)?;
            }
        }
        if let Some(grants) = &mut self.grants {
            name.clone_into(&mut grants.user);
            for grant in &mut grants.entries {
                grant.name = fill(&grant.name, &mut values)?;
                fill_all(
                    &mut grant.only,
                    grant.kind == AssetKind::Bucket,
                    &mut values,
                )?;
            }
        }
        Ok(self)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use trunkline_base::subject::Pattern;

    proptest! {
        #[test]
        fn a_value_is_one_literal_token_of_its_own(
            one in "[a.*>%2E$_ {}é\n]{1,5}",
            other in "[a.*>%2E$_ {}é\n]{1,5}",
        ) {
            let filled = fill("{{name}}.b", &mut |_| Ok(one.clone())).expect("it has a value");
            let pattern = Pattern::new(filled.as_bytes()).expect("a pattern");
            prop_assert!(pattern.is_literal() && pattern.token_count() == 2);
            prop_assert!(!filled.starts_with(['$', '_']) && !filled.contains([' ', '\n']));
            prop_assert_eq!(as_token(&one) == as_token(&other), one == other);
        }

        #[test]
        fn no_spelling_of_a_key_belongs_to_two_values(one in r"(\.|=2E|%2E|=|=3D){1,2}", other in r"(\.|=2E|%2E|=|=3D){1,2}") {
            let [own, others] = [&one, &other].map(|it| [as_key(it), as_legacy_key(it)]);
            prop_assert_eq!(own.iter().any(|it| others.contains(it)), one == other);
        }
    }
}
