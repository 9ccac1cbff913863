//! The subjects on which a stream's leader sends an API response to the frontend that forwarded the
//! request. They are in the client's account:
//!
//! ```text
//! $NRG.TL.re.<secret>.<ticket>.<the client's reply subject>
//! └─ frontend prefix ─┘
//! ```
//!
//! Only a pattern that starts with the frontend prefix matches such a subject. Clients do not know
//! the secret, so they can neither read nor forge a response.

const PREFIX: &str = "$NRG.TL.re.";

/// The parts of a relayed response's subject.
#[derive(Debug, PartialEq, Eq)]
pub struct Relayed<'a> {
    pub ticket: u64,
    pub reply: &'a [u8],
}

/// Returns the prefix of a frontend. `secret` must be a single token.
pub fn prefix_for(secret: &str) -> String {
    format!("{PREFIX}{secret}.")
}

/// Returns the subject for the response to one request.
pub fn subject(frontend_prefix: &str, ticket: u64, reply: &[u8]) -> Vec<u8> {
    [format!("{frontend_prefix}{ticket}.").as_bytes(), reply].concat()
}

/// Returns the frontend prefix, if this subject or pattern starts with one.
#[inline]
pub fn frontend_prefix(subject: &[u8]) -> Option<&[u8]> {
    let rest = subject.strip_prefix(PREFIX.as_bytes())?;
    let secret_len = rest.iter().position(|byte| *byte == b'.')?;
    Some(&subject[..=PREFIX.len() + secret_len])
}

/// The inverse of [`subject`].
pub fn parse(subject: &[u8]) -> Option<Relayed<'_>> {
    let rest = &subject[frontend_prefix(subject)?.len()..];
    let ticket_len = rest.iter().position(|byte| *byte == b'.')?;
    Some(Relayed {
        ticket: str::from_utf8(&rest[..ticket_len]).ok()?.parse().ok()?,
        reply: &rest[ticket_len + 1..],
    })
}
