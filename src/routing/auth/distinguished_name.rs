//! Distinguished names, both as text in user names (RFC 4514) and as attributes in certificates.
//!
//! Attribute types are case-insensitive, and values are case-sensitive (nats-server's
//! `internal/ldap`).

use trunkline_protocols::wire::tls::peer::KNOWN_ATTRIBUTES;

/// One attribute of a certificate's subject.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Attribute {
    /// The object identifier in dotted decimal notation, such as `2.5.4.3` for a common name.
    pub oid: String,
    pub value: String,
}

pub(super) const DOMAIN_COMPONENT: &str = "0.9.2342.19200300.100.1.25";

impl Attribute {
    /// The attribute type as written in user names, such as `CN`.
    fn short_name(&self) -> Option<&'static str> {
        if self.oid == DOMAIN_COMPONENT {
            return Some("DC");
        }
        let entry = KNOWN_ATTRIBUTES.iter().find(|(oid, _)| *oid == self.oid);
        entry.map(|(_, kind)| *kind)
    }
}

/// A sequence of relative names, the most specific first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct DistinguishedName(Vec<RelativeName>);

/// One or more attributes that together name an entry.
#[derive(Clone, Debug, Default)]
struct RelativeName(Vec<NamedAttribute>);

/// An attribute whose type is a short name, such as `CN`.
#[derive(Clone, Debug)]
struct NamedAttribute {
    kind: String,
    value: String,
}

impl PartialEq for NamedAttribute {
    fn eq(&self, other: &NamedAttribute) -> bool {
        self.kind.eq_ignore_ascii_case(&other.kind) && self.value == other.value
    }
}

/// Two relative names are equal if they have the same attributes, in any order.
impl PartialEq for RelativeName {
    fn eq(&self, other: &RelativeName) -> bool {
        self.0.len() == other.0.len()
            && self.0.iter().all(|attribute| other.0.contains(attribute))
            && other.0.iter().all(|attribute| self.0.contains(attribute))
    }
}

impl Eq for RelativeName {}

impl DistinguishedName {
    /// Parses text such as `CN=bob,OU=CTO+C=NL`. Returns `None` if it is not a distinguished name.
    pub(super) fn parse(text: &str) -> Option<DistinguishedName> {
        let mut names = Vec::new();
        let mut name = RelativeName::default();
        let mut part = TextBuilder::default();
        let mut attribute_type = String::new();

        let mut bytes = text.bytes();
        while let Some(byte) = bytes.next() {
            match byte {
                b'\\' => part.push_escaped(unescape(&mut bytes)?),
                b'=' => {
                    attribute_type = part.take()?;
                    // A value that starts with `#` is hex-encoded BER, which is not supported.
                    if bytes.clone().next() == Some(b'#') {
                        return None;
                    }
                }
                b',' | b'+' => {
                    name.push(&mut attribute_type, &mut part)?;
                    if byte == b',' {
                        names.push(std::mem::take(&mut name));
                    }
                }
                other => part.push(other),
            }
        }

        if !part.bytes.is_empty() {
            name.push(&mut attribute_type, &mut part)?;
            names.push(name);
        }
        (!names.is_empty()).then_some(DistinguishedName(names))
    }

    /// Converts a certificate's subject. Returns `None` if it has an attribute that nats-server
    /// does not support in user names.
    pub(super) fn from_subject(subject: &[Vec<Attribute>]) -> Option<DistinguishedName> {
        // A certificate lists the most general name first, so reverse the order.
        let mut names = Vec::new();
        for attributes in subject.iter().rev().filter(|set| !set.is_empty()) {
            let mut name = RelativeName::default();
            for attribute in attributes {
                let kind = attribute.short_name()?.to_owned();
                let value = attribute.value.clone();
                name.0.push(NamedAttribute { kind, value });
            }
            names.push(name);
        }
        Some(DistinguishedName(names))
    }

    /// Whether both have the same relative names, in any order.
    pub(super) fn eq_ignoring_order(&self, other: &DistinguishedName) -> bool {
        let mut unmatched: Vec<&RelativeName> = other.0.iter().collect();
        for name in &self.0 {
            let Some(index) = unmatched.iter().position(|candidate| *candidate == name) else {
                return false;
            };
            unmatched.swap_remove(index);
        }
        unmatched.is_empty()
    }
}

impl RelativeName {
    /// Takes the parsed type and value, and adds them as an attribute. `None` if they are invalid.
    fn push(&mut self, attribute_type: &mut String, part: &mut TextBuilder) -> Option<()> {
        if attribute_type.is_empty() {
            return None;
        }
        let kind = std::mem::take(attribute_type);
        let value = part.take()?;
        self.0.push(NamedAttribute { kind, value });
        Some(())
    }
}

/// An attribute type or value being parsed. Surrounding spaces are trimmed.
#[derive(Default)]
struct TextBuilder {
    bytes: Vec<u8>,
    trailing_spaces: usize,
}

impl TextBuilder {
    fn push(&mut self, byte: u8) {
        if byte == b' ' {
            if self.bytes.is_empty() {
                return;
            }
            self.trailing_spaces += 1;
        } else {
            self.trailing_spaces = 0;
        }
        self.bytes.push(byte);
    }

    fn push_escaped(&mut self, byte: u8) {
        self.trailing_spaces = 0;
        self.bytes.push(byte);
    }

    fn take(&mut self) -> Option<String> {
        let mut bytes = std::mem::take(&mut self.bytes);
        bytes.truncate(bytes.len() - std::mem::take(&mut self.trailing_spaces));
        String::from_utf8(bytes).ok()
    }
}

/// Parses the escape after a backslash: a special character, or a byte as two hexadecimal digits.
fn unescape(bytes: &mut std::str::Bytes<'_>) -> Option<u8> {
    let first = bytes.next()?;
    if b" \"#+,;<=>\\".contains(&first) {
        return Some(first);
    }
    let digit = |byte: u8| char::from(byte).to_digit(16);
    let byte = digit(first)? * 16 + digit(bytes.next()?)?;
    u8::try_from(byte).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(text: &str) -> DistinguishedName {
        DistinguishedName::parse(text).unwrap_or_else(|| panic!("{text} is a name"))
    }

    #[test]
    fn names_are_compared_by_their_parts() {
        assert_eq!(name("CN=bob, OU = CTO ,C=NL"), name("cn=bob,ou=CTO,c=NL"));
        assert_eq!(name("CN=bob+OU=CTO,C=NL"), name("OU=CTO+CN=bob,C=NL"));
        assert_eq!(name(r"CN=a\2cb\ "), name(r"CN=a\,b\20"));
        assert_ne!(name("CN=bob"), name("CN=Bob"));
        assert_ne!(name("CN=bob,OU=CTO"), name("OU=CTO,CN=bob"));
        assert_ne!(name("CN=bob+OU=CTO"), name("CN=bob,OU=CTO"));
        assert!(name("CN=bob,OU=CTO").eq_ignoring_order(&name("OU=CTO,CN=bob")));
        assert!(!name("CN=bob,CN=bob").eq_ignoring_order(&name("CN=bob,OU=CTO")));
        assert!(!name("CN=bob,CN=bob").eq_ignoring_order(&name("CN=bob")));
    }

    #[test]
    fn what_is_no_name() {
        for text in [
            "", " ", "bob", "CN=bob,", "=bob", "CN=#04", r"CN=\", r"CN=\4", r"CN=\zz", ",CN=bob",
        ] {
            let parsed = DistinguishedName::parse(text);
            // A trailing comma is accepted, as in nats-server.
            assert_eq!(parsed.is_some(), text == "CN=bob,", "{text}");
        }
    }
}
