//! Per-key ordering: the rule that derives a key from a subject. The rule is set through the
//! consumer's metadata, so that any client can set it. *The rule: hot path. The checks: control
//! path.*
//!
//! [`KeyRule::from_config`] is the only reader of the setting, so any alternative spelling belongs
//! there.

use super::{AckPolicy, ConsumerConfig};
use crate::errors::{ApiError, CONSUMER_KEY_ORDER_INVALID, CONSUMER_KEY_ORDER_NEEDS_EXPLICIT_ACKS};
use std::fmt::Display;
use trunkline_base::subject::{Pattern, tokens};

pub use crate::config::extensions::ORDER_KEY;

/// The value that makes the whole subject the key.
const WHOLE_SUBJECT: &str = "subject";
const PATTERN_BYTES_MAX: usize = 1024;

/// Which part of a subject forms the key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRule {
    Subject,
    /// The key consists of the tokens matched by the pattern's `*` wildcards.
    Tokens(Box<[Token]>),
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Token {
    Literal(Box<[u8]>),
    /// A `*`: the subject's token is part of the key.
    Key,
    Rest,
}

impl KeyRule {
    /// Returns `None` if the setting is absent, or if an earlier release stored an invalid value.
    pub fn from_config(config: &ConsumerConfig) -> Option<KeyRule> {
        if config.ack_policy != AckPolicy::Explicit || !config.serves_clients() {
            return None;
        }
        KeyRule::parse(config.metadata.get(ORDER_KEY)?).ok()
    }

    fn parse(text: &str) -> Result<KeyRule, &'static str> {
        if text == WHOLE_SUBJECT {
            return Ok(KeyRule::Subject);
        } else if text.len() > PATTERN_BYTES_MAX {
            return Err("is longer than 1024 bytes");
        }

        let is_word = !text.contains(|c: char| c.is_whitespace() || c.is_control());
        let pattern = match Pattern::new(text.as_bytes()) {
            Some(pattern) if is_word => pattern,
            _ => return Err("must be \"subject\", or a valid pattern such as orders.*.>"),
        };

        let tokens = pattern.tokens().map(|token| match token {
            b"*" => Token::Key,
            b">" => Token::Rest,
            _ => Token::Literal(token.into()),
        });
        let parsed: Box<[Token]> = tokens.collect();
        if parsed.contains(&Token::Key) {
            Ok(KeyRule::Tokens(parsed))
        } else {
            Err("must be \"subject\", or a pattern with a * for each token of the key")
        }
    }

    /// Replaces the contents of `key` with the key of `subject`. Returns `false` if the subject has
    /// no key.
    #[inline]
    pub fn write_key(&self, subject: &[u8], key: &mut Vec<u8>) -> bool {
        key.clear();
        let KeyRule::Tokens(pattern) = self else {
            key.extend_from_slice(subject);
            return true;
        };
        let mut subject_tokens = tokens(subject);
        for expected in pattern {
            match (expected, subject_tokens.next()) {
                (Token::Rest, Some(_)) => return true,
                (Token::Literal(literal), Some(token)) if **literal == *token => {}
                (Token::Key, Some(token)) => {
                    if !key.is_empty() {
                        key.push(b'.');
                    }
                    key.extend_from_slice(token);
                }
                _ => return false,
            }
        }
        subject_tokens.next().is_none()
    }

    /// Formats a key for display, as the filter that matches all of its subjects.
    pub fn display_key(&self, key: &[u8]) -> String {
        let KeyRule::Tokens(pattern) = self else {
            return String::from_utf8_lossy(key).into_owned();
        };
        let mut key_tokens = tokens(key);
        let filled = pattern.iter().map(|token| match token {
            Token::Literal(literal) => &**literal,
            Token::Key => key_tokens.next().unwrap_or(b"*"),
            Token::Rest => b">",
        });
        String::from_utf8_lossy(&filled.collect::<Vec<_>>().join(&b'.')).into_owned()
    }
}

/// Builds the error for an invalid per-key ordering setting.
fn key_order_error(cause: impl Display) -> ApiError {
    CONSUMER_KEY_ORDER_INVALID.with(format_args!("{ORDER_KEY} {cause}"))
}

pub(super) fn check(config: &ConsumerConfig) -> Result<(), ApiError> {
    let Some(text) = config.metadata.get(ORDER_KEY) else {
        return Ok(());
    };
    if config.ack_policy != AckPolicy::Explicit {
        return Err(CONSUMER_KEY_ORDER_NEEDS_EXPLICIT_ACKS.with(ORDER_KEY));
    }
    KeyRule::parse(text).map_err(key_order_error)?;
    if config.max_ack_pending <= 0 {
        Err(key_order_error("needs a limit in max_ack_pending"))
    } else if !config.serves_clients() {
        Err(key_order_error("is not for mirrors and sources"))
    } else {
        Ok(())
    }
}

/// Rejects changes to the rule. Deferred messages (those that wait for an earlier message with the
/// same key) are tracked by key, so a different rule would lose them.
pub(super) fn check_update(old: &ConsumerConfig, new: &ConsumerConfig) -> Result<(), ApiError> {
    if KeyRule::from_config(old) == KeyRule::from_config(new) {
        Ok(())
    } else {
        Err(key_order_error(
            "can not be added, changed or removed by an update; create a new consumer",
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(rule: &str, subject: &str) -> Option<String> {
        let rule = KeyRule::parse(rule).expect("a rule");
        let mut key = Vec::new();
        let has_key = rule.write_key(subject.as_bytes(), &mut key);
        has_key.then(|| rule.display_key(&key))
    }

    #[test]
    fn the_wildcard_tokens_are_the_key() {
        for (rule, subject, key) in [
            ("subject", "a.b", Some("a.b")),
            ("orders.*.>", "orders.7.paid.late", Some("orders.7.>")),
            ("orders.*.>", "orders.7", None),
            ("orders.*.>", "bills.7.paid", None),
            ("*.x.*", "eu.x.7", Some("eu.x.7")),
            ("*.x.*", "eu.x.7.8", None),
        ] {
            assert_eq!(shown(rule, subject).as_deref(), key, "{rule} {subject}");
        }
    }

    #[test]
    fn a_pattern_needs_a_key() {
        for text in ["", "Subject", "orders.>", "a..*", "a.>.*", "a. *", "a.b*"] {
            assert!(KeyRule::parse(text).is_err(), "{text}");
        }
    }
}
