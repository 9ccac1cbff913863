//! Transforms, which rewrite subjects that match a pattern. *Control path* to compile, *hot path*
//! to apply.
//!
//! Subject mappings, imports and streams use them. A destination's tokens may be functions of the
//! source's tokens (see `function`). The behaviour, including its quirks, follows nats-server's
//! `subject_transform.go`, and `tests/core/transforms.rs` compares the two.
//!
//! Invariant: applying a transform never fails. The same subject gives the same result, unless
//! [`Transform::is_random`].
//!
//! As in nats-server, results are not validated. `{{split(1,-)}}` turns the token `-` into an empty
//! token, and such a message reaches no subscription. A message whose result is too long for a
//! subject reaches no subscription either. Such a result is truncated shortly after the limit.

mod error;
mod function;
mod source;
mod step;
#[cfg(test)]
mod tests;

use super::{is_short_enough, tokens};
use crate::budget::cost;
use function::Function;
use source::{ParsedPattern, PatternToken};
use step::Step;

pub use error::{Reason, TransformError};
pub(super) use source::Source;

/// A source pattern and a destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Transform {
    source: Source,
    /// One step per destination token, except a final `>`, whose tokens are copied.
    destination: Box<[Step]>,
    /// Number of times that the steps read a token of the subject.
    reads: usize,
}

impl Transform {
    /// Compiles the transform from the pattern `source` to `destination`. An empty source matches
    /// every subject.
    pub fn compile(source: &str, destination: &str) -> Result<Transform, TransformError> {
        Transform::compile_with(source, destination, false)
    }

    /// Compiles a transform for an import. Only the `wildcard` function is allowed, and every
    /// source wildcard must be used.
    pub fn compile_strict(source: &str, destination: &str) -> Result<Transform, TransformError> {
        Transform::compile_with(source, destination, true)
    }

    /// Compiles a transform for a subject mapping, with specific errors for whitespace and
    /// malformed destinations.
    pub fn compile_mapping(source: &str, destination: &str) -> Result<Transform, TransformError> {
        let mut saw_full_wildcard = false;
        for token in destination.split('.') {
            if token.is_empty() || saw_full_wildcard {
                return Err(TransformError::new(Reason::InvalidTransform, token));
            }
            if function::is_call(token) {
                let parsed = function::parse(token);
                parsed.map_or_else(only_unknown_function, |_| Ok(()))?;
            } else if token.contains(SPACE) {
                return Err(TransformError::new(Reason::InvalidTransform, ""));
            }
            saw_full_wildcard = token == ">";
        }
        Transform::compile(source, destination)
    }

    fn compile_with(
        source: &str,
        destination: &str,
        strict: bool,
    ) -> Result<Transform, TransformError> {
        let source = if source.is_empty() { ">" } else { source };
        let parsed_source =
            ParsedPattern::parse(source).ok_or_else(TransformError::invalid_subject)?;
        let parsed_destination =
            ParsedPattern::parse(destination).ok_or_else(TransformError::invalid_subject)?;
        if !parsed_destination.wildcards.is_empty()
            || parsed_source.is_open_ended != parsed_destination.is_open_ended
        {
            return Err(TransformError::invalid_subject());
        }

        let compiler = Compiler {
            wildcards: &parsed_source.wildcards,
            is_literal_source: parsed_source.wildcards.is_empty() && !parsed_source.is_open_ended,
            strict,
        };
        let mut steps = Vec::with_capacity(parsed_destination.tokens.len());
        let mut wildcard_uses = 0;
        for token in &parsed_destination.tokens {
            steps.push(compiler.compile_token(token, &mut wildcard_uses)?);
        }

        let transform = Transform::new(Source::from(&parsed_source), steps.into());
        if transform.reads > READS_MAX {
            return Err(TransformError::new(Reason::TooManyArguments, ""));
        }
        if strict && wildcard_uses < parsed_source.wildcards.len() {
            return Err(TransformError::new(Reason::UnusedWildcards, destination));
        }
        Ok(transform)
    }

    fn new(source: Source, destination: Box<[Step]>) -> Transform {
        Transform {
            source,
            reads: destination.iter().map(Step::reads).sum(),
            destination,
        }
    }

    /// Rewrites `subject`; `None` if the source does not match. `random` picks a number below its
    /// argument.
    pub fn apply(&self, subject: &[u8], random: &mut impl FnMut(u32) -> u32) -> Option<Vec<u8>> {
        let subject_tokens: Vec<&[u8]> = tokens(subject).collect();
        self.source
            .matches(&subject_tokens)
            .then(|| self.rewrite_tokens(subject, &subject_tokens, random))
    }

    /// Rewrites a subject or a pattern that is known to match.
    pub fn rewrite(&self, subject: &[u8], random: &mut impl FnMut(u32) -> u32) -> Vec<u8> {
        let subject_tokens: Vec<&[u8]> = tokens(subject).collect();
        self.rewrite_tokens(subject, &subject_tokens, random)
    }

    /// An upper bound on the budget steps needed to rewrite a subject of this length.
    pub fn cost(&self, subject_len: usize) -> usize {
        self.destination.len() + (1 + self.reads) * subject_len / cost::SUBJECT_BYTES
    }

    /// Whether the result for one subject can vary.
    pub fn is_random(&self) -> bool {
        // With a bound below 2, the result is always 0.
        self.destination
            .iter()
            .any(|step| matches!(step, Step::Random(2..)))
    }

    /// The inverse transform. `None` if the destination has a function other than `wildcard`, omits
    /// a wildcard, or has one twice.
    ///
    /// nats-server's inverse is wrong for some orders of wildcards, such as `$2.$3.$1`.
    pub fn reverse(&self) -> Option<Transform> {
        let pattern_tokens = self.destination.iter().map(|step| match step {
            Step::Literal(text) => Some(PatternToken::Literal(text.clone())),
            Step::Wildcard(_) => Some(PatternToken::Any),
            _ => None,
        });
        let source = Source {
            tokens: pattern_tokens.collect::<Option<_>>()?,
            is_open_ended: self.source.is_open_ended,
        };
        if source.wildcard_count() != self.source.wildcard_count() {
            return None;
        }

        let position_of = |wildcard| {
            let mut steps = self.destination.iter();
            steps.position(|step| *step == Step::Wildcard(wildcard))
        };
        let pattern_tokens = self.source.tokens.iter().enumerate();
        let steps = pattern_tokens.map(|(position, token)| match token {
            PatternToken::Literal(text) => Some(Step::Literal(text.clone())),
            PatternToken::Any => position_of(position).map(Step::Wildcard),
        });
        Some(Transform::new(source, steps.collect::<Option<_>>()?))
    }

    fn rewrite_tokens(
        &self,
        subject: &[u8],
        subject_tokens: &[&[u8]],
        random: &mut impl FnMut(u32) -> u32,
    ) -> Vec<u8> {
        let mut result = Vec::with_capacity(subject.len() + EXTRA_CAPACITY);
        for (index, step) in self.destination.iter().enumerate() {
            if !is_short_enough(&result) {
                // The result is already too long for a subject. Stop here, since a destination that
                // repeats a long token could make it many times longer.
                return result;
            }
            if index > 0 {
                result.push(b'.');
            }
            step.write(subject, subject_tokens, random, &mut result);
        }

        // Append the tokens that the source's `>` matched.
        if self.source.is_open_ended {
            for (index, token) in subject_tokens
                .iter()
                .skip(self.source.tokens.len())
                .enumerate()
            {
                if index > 0 || !self.destination.is_empty() {
                    result.push(b'.');
                }
                result.extend_from_slice(token);
            }
        }
        result
    }
}

/// Keeps only unknown-function errors. The compiler reports the others in its own order.
fn only_unknown_function(error: TransformError) -> Result<(), TransformError> {
    match error.reason {
        Reason::UnknownFunction => Err(error),
        _ => Ok(()),
    }
}

/// Whitespace as nats-server defines it. A subject may not contain any.
pub(super) const SPACE: &[char] = &['\t', '\n', '\u{c}', '\r', ' '];

/// Maximum number of times that a destination may read part of the subject. All reads for one
/// message run without interruption. nats-server has no limit.
const READS_MAX: usize = 256;

/// Extra capacity for a result. Most results are about as long as the subject.
const EXTRA_CAPACITY: usize = 16;

/// Replaces a pattern's wildcards with `$1`, `$2` and so on, which gives the identity destination.
pub fn number_wildcards(pattern: &str) -> String {
    let mut number = 0;
    let tokens = pattern.split('.').map(|token| {
        if token != "*" {
            return token.to_owned();
        }
        number += 1;
        format!("${number}")
    });
    tokens.collect::<Vec<_>>().join(".")
}

/// Replaces each wildcard reference with `*`. If the destination uses no other function, this is
/// the pattern of all its results.
pub fn unnumber_wildcards(destination: &str) -> String {
    let tokens = destination.split('.').map(|token| {
        if function::is_wildcard_reference(token) {
            "*"
        } else {
            token
        }
    });
    tokens.collect::<Vec<_>>().join(".")
}

/// Turns destination tokens into steps.
struct Compiler<'a> {
    /// Positions of the source's wildcards.
    wildcards: &'a [usize],
    /// Whether the source has no wildcards.
    is_literal_source: bool,
    strict: bool,
}

impl Compiler<'_> {
    /// Compiles one token. `wildcard_uses` counts the wildcard references.
    fn compile_token(
        &self,
        token: &str,
        wildcard_uses: &mut usize,
    ) -> Result<Step, TransformError> {
        let Some(function) = function::parse(token)? else {
            return Ok(Step::Literal(token.as_bytes().into()));
        };
        if self.is_literal_source
            && !matches!(function, Function::Random(_) | Function::Partition { .. })
        {
            return Err(TransformError::new(Reason::WildcardOutOfRange, token));
        }
        if self.strict && !self.is_literal_source && !matches!(function, Function::Wildcard(_)) {
            return Err(TransformError::new(Reason::NotForImports, token));
        }

        let mut position = |wildcard: i64| {
            *wildcard_uses += 1;
            self.position(token, wildcard)
        };
        Ok(match function {
            Function::Wildcard(wildcard) => Step::Wildcard(position(wildcard)?),
            Function::Partition { wildcards, count } => Step::Partition {
                // If the source has no wildcards, the wildcard numbers are ignored.
                positions: if self.is_literal_source {
                    Box::default()
                } else {
                    wildcards
                        .into_iter()
                        .map(position)
                        .collect::<Result<_, _>>()?
                },
                count,
            },
            Function::Split {
                wildcard,
                delimiter,
            } => Step::Split {
                position: position(wildcard)?,
                delimiter: delimiter.into_boxed_str().into_boxed_bytes(),
            },
            Function::SplitAt {
                wildcard,
                offset,
                from,
            } => Step::Cut {
                position: position(wildcard)?,
                at: offset,
                from,
            },
            Function::Slice {
                wildcard,
                size,
                from,
            } => Step::Slice {
                position: position(wildcard)?,
                size,
                from,
            },
            Function::Keep {
                wildcard,
                length,
                from,
            } => Step::Keep {
                position: position(wildcard)?,
                length,
                from,
            },
            Function::Random(bound) => Step::Random(bound),
        })
    }

    /// Returns the token position of the n-th wildcard. As a quirk of nats-server, numbers below 1
    /// mean the first token, even if it is a literal.
    fn position(&self, token: &str, wildcard: i64) -> Result<usize, TransformError> {
        let Ok(number @ 1..) = usize::try_from(wildcard) else {
            return Ok(0);
        };
        let position = self.wildcards.get(number - 1).copied();
        position.ok_or_else(|| {
            TransformError::new(Reason::WildcardOutOfRange, format!("{token}: [{wildcard}]"))
        })
    }
}
