//! The source of a transform: a pattern of subjects. *Hot path* to match.
//!
//! A `>` also matches empty tokens, as in nats-server. A `*` does not.

/// A compiled pattern.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::subject) struct Source {
    pub(super) tokens: Box<[PatternToken]>,
    /// Whether the pattern ends in `>`.
    pub(super) is_open_ended: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum PatternToken {
    Literal(Box<[u8]>),
    /// `*`
    Any,
}

impl Source {
    pub(in crate::subject) fn compile(text: &str) -> Option<Source> {
        ParsedPattern::parse(text).map(|parsed| Source::from(&parsed))
    }

    /// Whether the pattern matches a subject with these tokens.
    pub(in crate::subject) fn matches(&self, subject_tokens: &[&[u8]]) -> bool {
        let fixed_len = self.tokens.len();
        let is_length_ok = if self.is_open_ended {
            subject_tokens.len() > fixed_len
        } else {
            subject_tokens.len() == fixed_len
        };
        // `*` does not match a `>` in a published subject.
        let mut pairs = self.tokens.iter().zip(subject_tokens);
        is_length_ok
            && pairs.all(|(token, subject_token)| match token {
                PatternToken::Literal(text) => **text == **subject_token,
                PatternToken::Any => !subject_token.is_empty() && *subject_token != b">",
            })
    }

    pub(super) fn wildcard_count(&self) -> usize {
        let stars = self
            .tokens
            .iter()
            .filter(|token| **token == PatternToken::Any);
        stars.count()
    }
}

impl From<&ParsedPattern<'_>> for Source {
    fn from(parsed: &ParsedPattern<'_>) -> Source {
        let tokens = parsed.tokens.iter().map(|token| match *token {
            "*" => PatternToken::Any,
            _ => PatternToken::Literal(token.as_bytes().into()),
        });
        Source {
            tokens: tokens.collect(),
            is_open_ended: parsed.is_open_ended,
        }
    }
}

/// The tokens of a valid pattern, without a `>` at the end.
pub(super) struct ParsedPattern<'a> {
    pub(super) tokens: Vec<&'a str>,
    /// Positions of `*`.
    pub(super) wildcards: Vec<usize>,
    pub(super) is_open_ended: bool,
}

impl<'a> ParsedPattern<'a> {
    pub(super) fn parse(text: &'a str) -> Option<ParsedPattern<'a>> {
        let mut tokens: Vec<&str> = text.split('.').collect();
        let is_open_ended = tokens.last() == Some(&">");
        if is_open_ended {
            tokens.pop();
        }
        if tokens.iter().any(|token| token.is_empty() || *token == ">") {
            return None;
        }

        let wildcards = (0..tokens.len()).filter(|i| tokens[*i] == "*").collect();
        Some(ParsedPattern {
            tokens,
            wildcards,
            is_open_ended,
        })
    }
}
