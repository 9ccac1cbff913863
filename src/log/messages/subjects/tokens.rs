//! The tokens of a log's subjects. Short ones are stored inline in their nodes. *Hot path.*

use trunkline_base::slab::Slab;
use trunkline_base::small_bytes::SmallBytes;

/// A short token stored inline, or the key of a longer one in [`Tokens`]. Takes 12 bytes.
#[derive(Debug)]
pub(super) enum Token {
    /// Padded with [`PADDING`].
    Short([u8; SHORT_MAX]),
    Medium(u32),
    Long(u32),
}

/// The tokens that are too long for a node.
#[derive(Debug, Default)]
pub(super) struct Tokens {
    medium: Slab<SmallBytes<MEDIUM_MAX>>,
    long: Slab<SmallBytes<LONG_INLINE_MAX>>,
}

const SHORT_MAX: usize = 11;
const MEDIUM_MAX: usize = 22;
/// Maximum length of a long token that needs no allocation of its own. Enough for a UUID with a
/// prefix.
const LONG_INLINE_MAX: usize = 46;

/// The padding byte, which no token contains.
const PADDING: u8 = b'.';

impl Tokens {
    pub(super) fn add(&mut self, token: &[u8]) -> Token {
        if token.len() <= SHORT_MAX {
            let mut bytes = [PADDING; SHORT_MAX];
            bytes[..token.len()].copy_from_slice(token);
            Token::Short(bytes)
        } else if token.len() <= MEDIUM_MAX {
            Token::Medium(self.medium.insert(SmallBytes::new(token)))
        } else {
            Token::Long(self.long.insert(SmallBytes::new(token)))
        }
    }

    pub(super) fn remove(&mut self, token: &Token) {
        match *token {
            Token::Short(_) => {}
            Token::Medium(key) => drop(self.medium.remove(key)),
            Token::Long(key) => drop(self.long.remove(key)),
        }
    }

    pub(super) fn bytes<'a>(&'a self, token: &'a Token) -> &'a [u8] {
        match token {
            Token::Short(bytes) => {
                let length = bytes.iter().position(|byte| *byte == PADDING);
                &bytes[..length.unwrap_or(SHORT_MAX)]
            }
            Token::Medium(key) => self.medium[*key].as_slice(),
            Token::Long(key) => self.long[*key].as_slice(),
        }
    }

    #[inline]
    pub(super) fn equals(&self, token: &Token, expected: &[u8]) -> bool {
        match token {
            Token::Short(bytes) => {
                let rest = bytes.strip_prefix(expected);
                rest.is_some_and(|rest| rest.first().is_none_or(|next| *next == PADDING))
            }
            Token::Medium(_) | Token::Long(_) => self.bytes(token) == expected,
        }
    }

    /// Frees part of a token store that is no longer used. Returns `true` when nothing is left.
    pub(super) fn free_some(&mut self) -> bool {
        self.medium.drop_some() && self.long.drop_some()
    }
}

/// The approximate memory that a token needs outside its node.
pub(super) fn extra_bytes(token: &[u8]) -> usize {
    match token.len() {
        ..=SHORT_MAX => 0,
        length => size_of::<SmallBytes<MEDIUM_MAX>>() + length,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_token_of_any_length_equals_only_itself() {
        let mut tokens = Tokens::default();
        let text: Vec<u8> = (b'0'..=b'z').collect();
        for length in 1..60 {
            let token = tokens.add(&text[..length]);
            assert_eq!(tokens.bytes(&token), &text[..length]);
            for other in 0..62 {
                assert_eq!(tokens.equals(&token, &text[..other]), other == length);
            }
            tokens.remove(&token);
        }
        assert!(tokens.medium.is_empty() && tokens.long.is_empty());
    }
}
