//! Parses the functions in destinations: `$1`, `{{wildcard(1)}}`, `{{partition(10,1,2)}}` and so
//! on.
//!
//! The grammar is nats-server's. If a token starts and ends with braces, nats-server searches it
//! for `{{name(arguments)}}`, trying each name in turn. The call need not start the token, so
//! `{{x{{wildcard(1)}}` is a wildcard. The first letter of each word in a name is case-insensitive.
//!
//! This module knows neither the source pattern nor which token a wildcard refers to.

use super::SPACE;
use super::error::{Reason, TransformError};

/// A function with its arguments. Wildcards are numbered from 1, but a configuration may contain
/// any number.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Function {
    Wildcard(i64),
    Partition {
        wildcards: Vec<i64>,
        count: u32,
    },
    Split {
        wildcard: i64,
        delimiter: String,
    },
    SplitAt {
        wildcard: i64,
        offset: i32,
        from: End,
    },
    Slice {
        wildcard: i64,
        size: i32,
        from: End,
    },
    Keep {
        wildcard: i64,
        length: i32,
        from: End,
    },
    Random(u32),
}

/// The end of a token from which a function counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum End {
    Left,
    Right,
}

/// Parses a token; `None` if it is literal.
pub(super) fn parse(token: &str) -> Result<Option<Function>, TransformError> {
    if let Some(number) = token.strip_prefix('$') {
        // `$JS` and similar tokens are literal.
        return Ok(number.parse().ok().map(Function::Wildcard));
    }
    if !is_call(token) {
        return Ok(None);
    }
    for (words, kind) in NAMES {
        if let Some(arguments) = arguments(token, words) {
            let function = kind.parse_arguments(&arguments);
            return function
                .map(Some)
                .map_err(|reason| TransformError::new(reason, token));
        }
    }
    Err(TransformError::new(Reason::UnknownFunction, token))
}

/// Whether a token looks like a function call. If so, it must parse as one, and may contain
/// whitespace.
pub(super) fn is_call(token: &str) -> bool {
    token.len() > 4 && token.starts_with("{{") && token.ends_with("}}")
}

/// Whether a token of an import's subject stands for a wildcard.
pub(super) fn is_wildcard_reference(token: &str) -> bool {
    let is_dollar_form = token
        .strip_prefix('$')
        .is_some_and(|number| number.starts_with(|digit| matches!(digit, '1'..='9')));
    is_dollar_form
        || arguments(token, &["wildcard"])
            .is_some_and(|found| found.len() == 1 && !found[0].is_empty())
}

/// The function names, each split into its words, in search order.
const NAMES: [(&[&str], FunctionName); 10] = [
    (&["wildcard"], FunctionName::Wildcard),
    (&["partition"], FunctionName::Partition),
    (&["split", "from", "left"], FunctionName::SplitAt(End::Left)),
    (
        &["split", "from", "right"],
        FunctionName::SplitAt(End::Right),
    ),
    (&["slice", "from", "left"], FunctionName::Slice(End::Left)),
    (&["slice", "from", "right"], FunctionName::Slice(End::Right)),
    (&["right"], FunctionName::Keep(End::Right)),
    (&["left"], FunctionName::Keep(End::Left)),
    (&["split"], FunctionName::Split),
    (&["random"], FunctionName::Random),
];

#[derive(Clone, Copy)]
enum FunctionName {
    Wildcard,
    Partition,
    Split,
    SplitAt(End),
    Slice(End),
    Keep(End),
    Random,
}

impl FunctionName {
    fn parse_arguments(self, arguments: &[&str]) -> Result<Function, Reason> {
        match self {
            FunctionName::Wildcard => match arguments {
                [""] => Err(Reason::NotEnoughArguments),
                [wildcard] => number(wildcard).map(Function::Wildcard),
                _ => Err(Reason::TooManyArguments),
            },
            FunctionName::Partition => {
                let count = count(arguments.first().copied().unwrap_or_default())?;
                let wildcards = arguments.iter().skip(1).map(|argument| number(argument));
                Ok(Function::Partition {
                    wildcards: wildcards.collect::<Result<_, _>>()?,
                    // As in nats-server, a negative number is reinterpreted as unsigned.
                    count: count.cast_unsigned(),
                })
            }
            FunctionName::Split => {
                let [wildcard, delimiter] = exactly_two(arguments)?;
                let wildcard = number(wildcard)?;
                if delimiter.contains(' ') {
                    return Err(Reason::InvalidArgument);
                }
                Ok(Function::Split {
                    wildcard,
                    delimiter: delimiter.to_owned(),
                })
            }
            FunctionName::SplitAt(from) => {
                let (wildcard, offset) = wildcard_and_length(arguments)?;
                Ok(Function::SplitAt {
                    wildcard,
                    offset,
                    from,
                })
            }
            FunctionName::Slice(from) => {
                let (wildcard, size) = wildcard_and_length(arguments)?;
                Ok(Function::Slice {
                    wildcard,
                    size,
                    from,
                })
            }
            FunctionName::Keep(from) => {
                let (wildcard, length) = wildcard_and_length(arguments)?;
                Ok(Function::Keep {
                    wildcard,
                    length,
                    from,
                })
            }
            FunctionName::Random => match arguments {
                // nats-server takes a random number modulo the bound. That remainder does not
                // depend on the sign of the bound.
                [bound] => Ok(Function::Random(count(bound)?.unsigned_abs())),
                _ => Err(Reason::NotEnoughArguments),
            },
        }
    }
}

fn exactly_two<'a>(arguments: &[&'a str]) -> Result<[&'a str; 2], Reason> {
    match *arguments {
        [first, second] => Ok([first, second]),
        [] | [_] => Err(Reason::NotEnoughArguments),
        _ => Err(Reason::TooManyArguments),
    }
}

fn wildcard_and_length(arguments: &[&str]) -> Result<(i64, i32), Reason> {
    let [wildcard, length] = exactly_two(arguments)?;
    let wildcard = number(wildcard)?;
    let length = number(length)?;
    let length = i32::try_from(length).map_err(|_| Reason::InvalidArgument)?;
    Ok((wildcard, length))
}

fn number(argument: &str) -> Result<i64, Reason> {
    argument
        .trim_matches(' ')
        .parse()
        .map_err(|_| Reason::InvalidArgument)
}

/// Parses a count. A number above the `i32` range is rejected, and one below it wraps around.
fn count(argument: &str) -> Result<i32, Reason> {
    let number = number(argument)?;
    if number > i64::from(i32::MAX) {
        return Err(Reason::InvalidArgument);
    }
    let [a, b, c, d, ..] = number.to_le_bytes();
    Ok(i32::from_le_bytes([a, b, c, d]))
}

/// The arguments of the first complete call of this name in a token. The last `)}}` ends it.
fn arguments<'a>(token: &'a str, words: &[&str]) -> Option<Vec<&'a str>> {
    let mut calls = token
        .char_indices()
        .filter_map(|(offset, _)| token[offset..].strip_prefix("{{"));
    calls.find_map(|call| {
        let after_name = strip_name(call.trim_start_matches(SPACE), words)?;
        let after_paren = after_name.trim_start_matches(SPACE).strip_prefix('(')?;

        // The arguments must be on one line, but the whitespace before the closing braces may
        // contain newlines.
        let line = after_paren.split('\n').next().unwrap_or_default();
        let (end, _) = line.rmatch_indices(')').find(|(offset, _)| {
            after_paren[offset + 1..]
                .trim_start_matches(SPACE)
                .starts_with("}}")
        })?;

        let list = after_paren[..end].split(',').enumerate();
        Some(
            list.map(|(index, argument)| match index {
                0 => argument,
                _ => argument.trim_start_matches(SPACE),
            })
            .collect(),
        )
    })
}

fn strip_name<'a>(text: &'a str, words: &[&str]) -> Option<&'a str> {
    words.iter().try_fold(text, |rest, word| {
        let (first, tail) = word.split_at(1);
        let initial = rest.get(..1)?;
        initial
            .eq_ignore_ascii_case(first)
            .then(|| rest[1..].strip_prefix(tail))?
    })
}
