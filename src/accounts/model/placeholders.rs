//! Fills `{{name}}` and `{{claim(…)}}` in permissions. *Control path*, once for each user or login.
//!
//! Invariant: a value becomes part of one token, and two values never give the same text. So no
//! value widens a subject, or leads to a subject of the server.

use super::Permissions;
use std::fmt::Write;

/// Gives the value of a placeholder, or says why there is none.
type Values<'a> = dyn FnMut(&str) -> Result<String, String> + 'a;

/// A value as it stands in a subject. What would have a meaning there is written as in a URL.
pub fn as_token(value: &str) -> String {
    let mut token = String::with_capacity(value.len());
    for (at, byte) in value.bytes().enumerate() {
        let is_special = b".*>%{}".contains(&byte) || at == 0 && b"$_".contains(&byte);
        match byte.is_ascii_graphic() && !is_special {
            true => token.push(byte.into()),
            false => write!(token, "%{byte:02X}").expect("a string takes any text"),
        }
    }
    token
}

pub(super) fn fill(text: &str, values: &mut Values<'_>) -> Result<String, String> {
    let (mut filled, mut rest) = (String::new(), text);
    while let Some((before, after)) = rest.split_once("{{") {
        let unclosed = || format!("{text:?} has a placeholder without an end");
        let (placeholder, after) = after.split_once("}}").ok_or_else(unclosed)?;
        let value = values(placeholder)?;
        if value.is_empty() {
            return Err(format!("the value of {{{{{placeholder}}}}} is empty"));
        }
        filled += before;
        filled += &as_token(&value);
        rest = after;
    }
    Ok(filled + rest)
}

impl Permissions {
    /// The permissions of the user with this name. Only permissions with grants have placeholders.
    ///
    /// # Errors
    /// If a placeholder is unknown.
    pub fn of_user(self, name: &str) -> Result<Permissions, String> {
        let no_claim = |_: &str| Err("only the rules of OIDC have claims".to_owned());
        match self.grants {
            Some(_) => self.filled(name, &no_claim),
            None => Ok(self),
        }
    }

    /// The same for a user with claims, with or without grants.
    ///
    /// # Errors
    /// If a placeholder is unknown, or has no value.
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
        let mut texts: Vec<&mut String> = Vec::new();
        for rules in [&mut self.publish, &mut self.subscribe] {
            texts.extend(rules.allow.iter_mut().flatten().chain(&mut rules.deny));
        }
        if let Some(grants) = &mut self.grants {
            name.clone_into(&mut grants.user);
            for grant in &mut grants.entries {
                texts.push(&mut grant.name);
                texts.extend(&mut grant.only);
            }
        }
        for text in texts.into_iter().filter(|text| text.contains("{{")) {
            *text = fill(text, &mut values)?;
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
    }
}
