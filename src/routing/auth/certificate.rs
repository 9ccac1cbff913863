//! Maps a client certificate to a user. With `verify_and_map`, the certificate replaces the user
//! name and password.
//!
//! User names are compared with the following, in order (nats-server's
//! `checkClientTLSCertSubject`):
//! 1. the subject alternative names: e-mail addresses, DNS names, URIs;
//! 2. the subject as a distinguished name, with its parts in any order;
//! 3. the subject as Go formats it, with and without domain components;
//! 4. the subject as older Go releases formatted it, with and without domain components.
//!
//! The certificate has already been verified.

use super::distinguished_name::{Attribute, DOMAIN_COMPONENT, DistinguishedName};
use std::fmt::Write;
use trunkline_base::go_text::go_quote;
use trunkline_protocols::wire::tls::peer::{self, PeerCertificate};
use trunkline_protocols::wire::tls::peer::{KNOWN_ATTRIBUTES, escaped};

/// The names in a client's leaf certificate.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct CertificateNames {
    /// The e-mail addresses among the subject alternative names. The next two fields come from
    /// there too.
    pub emails: Vec<String>,
    pub dns_names: Vec<String>,
    pub uris: Vec<String>,
    /// The subject's relative distinguished names in certificate order, most general first.
    pub subject: Vec<Vec<Attribute>>,
}

const COMMON_NAME: &str = "2.5.4.3";
const SERIAL_NUMBER: &str = "2.5.4.5";

/// The attributes of a subject as OID and short name, in the reverse of the order in which Go
/// formats them.
type AttributeOrder = [(&'static str, &'static str); 9];

/// The order used by older Go releases, and thus by nats-server before 2.15. Configuration files
/// from that time rely on it.
const LEGACY_ORDER: AttributeOrder = [
    ("2.5.4.6", "C"),
    ("2.5.4.10", "O"),
    ("2.5.4.11", "OU"),
    ("2.5.4.7", "L"),
    ("2.5.4.8", "ST"),
    ("2.5.4.9", "STREET"),
    ("2.5.4.17", "POSTALCODE"),
    (COMMON_NAME, "CN"),
    (SERIAL_NUMBER, "SERIALNUMBER"),
];

impl From<&PeerCertificate> for CertificateNames {
    fn from(certificate: &PeerCertificate) -> CertificateNames {
        let attribute = |part: &peer::Attribute| Attribute {
            oid: part.oid.clone(),
            value: part.value.clone(),
        };
        CertificateNames {
            emails: certificate.emails.clone(),
            dns_names: certificate.dns_names.clone(),
            uris: certificate
                .uris
                .iter()
                .map(|uri| with_lower_case_scheme(uri))
                .collect(),
            subject: certificate
                .subject
                .iter()
                .map(|set| set.iter().map(attribute).collect())
                .collect(),
        }
    }
}

impl CertificateNames {
    /// Finds the user that the certificate identifies.
    ///
    /// `by_text` looks up a user by name. `by_subject` looks one up by distinguished name, and also
    /// returns the user's name. `log` receives the lines that nats-server logs during this search.
    pub(super) fn find_user<'d, U>(
        &self,
        by_text: impl Fn(&str) -> Option<&'d U>,
        by_subject: impl Fn(&DistinguishedName) -> Option<(&'d str, &'d U)>,
        log: &mut dyn FnMut(String),
    ) -> Option<&'d U> {
        if *self == CertificateNames::default() {
            log("User required in cert, none found".to_owned());
            return None;
        }

        for (kind, names) in [
            ("email", &self.emails),
            ("SAN", &self.dns_names),
            ("URI", &self.uris),
        ] {
            let found = names.iter().find_map(|name| Some((name, by_text(name)?)));
            if let Some((name, user)) = found {
                let name = go_quote(name);
                log(format!("Using {kind} found in cert for auth [{name}]"));
                return Some(user);
            }
        }

        let text = self.subject_text(&KNOWN_ATTRIBUTES);
        let quoted = go_quote(&text);
        if let Some(subject) = DistinguishedName::from_subject(&self.subject) {
            if let Some((name, user)) = by_subject(&subject) {
                let name = go_quote(name);
                log(format!("Using DistinguishedNameMatch for auth [{name}]"));
                return Some(user);
            }
            log(format!(
                "DistinguishedNameMatch could not be used for auth [{quoted}]"
            ));
        }

        if let Some(user) = self.find_by_subject_text(&text, &by_text, log) {
            return Some(user);
        }

        // For the legacy order, log only the line that reports a match.
        let legacy_text = self.subject_text(&LEGACY_ORDER);
        let mut log_lines = Vec::new();
        let user =
            self.find_by_subject_text(&legacy_text, &by_text, &mut |line| log_lines.push(line));
        match (user, log_lines.pop()) {
            (Some(_), Some(line)) => log(line),
            _ => log(format!("User in cert [{quoted}], not found")),
        }
        user
    }

    /// Finds the user whose name is the formatted subject, with or without its domain components.
    fn find_by_subject_text<'d, U>(
        &self,
        subject: &str,
        by_text: impl Fn(&str) -> Option<&'d U>,
        log: &mut dyn FnMut(String),
    ) -> Option<&'d U> {
        let domain = self.domain_components_text();
        if !domain.is_empty() {
            let text = format!("{subject},{domain}");
            let user = by_text(&text);
            let text = go_quote(&text);
            if user.is_some() {
                log(format!("Using RDNSequence for auth [{text}]"));
                return user;
            }
            log(format!("RDNSequence could not be used for auth [{text}]"));
        }

        let user = by_text(subject);
        if user.is_some() {
            let text = go_quote(subject);
            log(format!("Using certificate subject for auth [{text}]"));
        }
        user
    }

    /// The subject as Go prints a parsed `pkix.Name`: known attributes only, and all attributes of
    /// one type together.
    pub(super) fn subject_text(&self, order: &AttributeOrder) -> String {
        let mut text = String::new();
        for (oid, kind) in order.iter().rev() {
            let mut values = self.values(oid);
            if [COMMON_NAME, SERIAL_NUMBER].contains(oid) {
                // A `pkix.Name` holds only one value for these attributes, so keep the last.
                values.drain(..values.len().saturating_sub(1));
                values.retain(|value| !value.is_empty());
            }

            for (index, value) in values.into_iter().enumerate() {
                if index > 0 {
                    text.push('+');
                } else if !text.is_empty() {
                    text.push(',');
                }
                let _ = write!(text, "{kind}={}", escaped(value));
            }
        }
        text
    }

    fn domain_components_text(&self) -> String {
        let values = self.values(DOMAIN_COMPONENT);
        let parts: Vec<String> = values.iter().map(|value| format!("DC={value}")).collect();
        parts.join(",")
    }

    fn values(&self, oid: &str) -> Vec<&str> {
        self.subject
            .iter()
            .flatten()
            .filter(|attribute| attribute.oid == oid)
            .map(|attribute| &*attribute.value)
            .collect()
    }
}

/// Formats a URI as Go does.
fn with_lower_case_scheme(uri: &str) -> String {
    let (scheme, rest) = uri.split_at(uri.find(':').unwrap_or(0));
    scheme.to_ascii_lowercase() + rest
}

#[cfg(test)]
mod tests {
    use super::*;

    fn subject(names: &[&[(&str, &str)]]) -> Vec<Vec<Attribute>> {
        let attribute = |(oid, value): &(&str, &str)| Attribute {
            oid: (*oid).to_owned(),
            value: (*value).to_owned(),
        };
        let name = |attributes: &&[(&str, &str)]| attributes.iter().map(attribute).collect();
        names.iter().map(name).collect()
    }

    /// The first text, or subject, that is among `users`.
    fn found(info: &CertificateNames, users: &'static [&'static str]) -> Option<&'static str> {
        let by_text = |text: &str| users.iter().find(|user| **user == text);
        let by_subject = |subject: &DistinguishedName| {
            let is_it = |user: &&&str| DistinguishedName::parse(user).as_ref() == Some(subject);
            let user = users.iter().find(is_it);
            user.map(|user| (*user, user))
        };
        info.find_user(by_text, by_subject, &mut |_| {}).copied()
    }

    fn log_lines(info: &CertificateNames, users: &'static [&'static str]) -> Vec<String> {
        let mut log_lines = Vec::new();
        let by_text = |text: &str| users.iter().find(|user| **user == text);
        let user = info.find_user(by_text, |_| None, &mut |line| log_lines.push(line));
        assert_eq!(
            user.is_some(),
            log_lines.iter().any(|line| line.starts_with("Using "))
        );
        log_lines
    }

    #[test]
    fn how_a_user_is_found_is_reported_in_the_words_of_nats_server() {
        let info = CertificateNames {
            emails: vec!["a@x".to_owned()],
            dns_names: vec!["x.org".to_owned()],
            uris: vec!["spiffe://x".to_owned()],
            subject: subject(&[&[(DOMAIN_COMPONENT, "org")], &[(COMMON_NAME, "bob")]]),
        };
        assert_eq!(
            log_lines(&info, &["a@x"]),
            [r#"Using email found in cert for auth ["a@x"]"#]
        );
        assert_eq!(
            log_lines(&info, &["x.org"]),
            [r#"Using SAN found in cert for auth ["x.org"]"#]
        );
        assert_eq!(
            log_lines(&info, &["spiffe://x"]),
            [r#"Using URI found in cert for auth ["spiffe://x"]"#]
        );
        let no_subject = r#"DistinguishedNameMatch could not be used for auth ["CN=bob"]"#;
        let no_sequence = r#"RDNSequence could not be used for auth ["CN=bob,DC=org"]"#;
        assert_eq!(
            log_lines(&info, &["CN=bob,DC=org"]),
            [
                no_subject,
                r#"Using RDNSequence for auth ["CN=bob,DC=org"]"#
            ]
        );
        assert_eq!(
            log_lines(&info, &["CN=bob"]),
            [
                no_subject,
                no_sequence,
                r#"Using certificate subject for auth ["CN=bob"]"#
            ]
        );
        assert_eq!(
            log_lines(&info, &["bob"]),
            [
                no_subject,
                no_sequence,
                r#"User in cert ["CN=bob"], not found"#
            ]
        );
        let nothing = CertificateNames::default();
        assert_eq!(
            log_lines(&nothing, &[""]),
            ["User required in cert, none found"]
        );
    }

    #[test]
    fn alternative_names_come_first_and_in_order() {
        let info = CertificateNames {
            emails: vec!["a@x".to_owned()],
            dns_names: vec!["x.org".to_owned(), "y.org".to_owned()],
            uris: vec!["spiffe://x".to_owned()],
            subject: subject(&[&[(COMMON_NAME, "bob")]]),
        };
        assert_eq!(
            found(&info, &["spiffe://x", "y.org", "x.org", "a@x"]),
            Some("a@x")
        );
        assert_eq!(
            found(&info, &["spiffe://x", "y.org", "CN=bob"]),
            Some("y.org")
        );
        assert_eq!(found(&info, &["CN=bob", "spiffe://x"]), Some("spiffe://x"));
        assert_eq!(found(&info, &["CN=bob"]), Some("CN=bob"));
        assert_eq!(found(&info, &["bob", ""]), None);
        assert_eq!(found(&CertificateNames::default(), &["x"]), None);
    }

    #[test]
    fn a_subject_is_written_as_go_writes_it() {
        let info = CertificateNames {
            subject: subject(&[
                &[("2.5.4.6", "NL")],
                &[(COMMON_NAME, " a,b#")],
                &[("2.5.4.11", "CTO"), (DOMAIN_COMPONENT, "org")],
                &[("2.5.4.11", "DEV")],
                &[("2.5.4.10", "#o ")],
                &[("1.2.3", "unknown")],
            ]),
            ..CertificateNames::default()
        };
        let text = r"CN=\ a\,b#,OU=CTO+OU=DEV,O=\#o\ ,C=NL";
        assert_eq!(info.subject_text(&KNOWN_ATTRIBUTES), text);
        assert_eq!(
            found(&info, &[r"CN=\ a\,b#,OU=CTO+OU=DEV,O=\#o\ ,C=NL"]),
            Some(text)
        );
        assert_eq!(
            found(&info, &[r"CN=\ a\,b#,OU=CTO+OU=DEV,O=\#o\ ,C=NL,DC=org"]),
            Some(r"CN=\ a\,b#,OU=CTO+OU=DEV,O=\#o\ ,C=NL,DC=org")
        );
    }

    #[test]
    fn a_subject_is_found_in_the_order_of_today_and_in_the_older_one() {
        let info = CertificateNames {
            subject: subject(&[
                &[(DOMAIN_COMPONENT, "org")],
                &[("2.5.4.6", "US")],
                &[("2.5.4.8", "CA")],
                &[("2.5.4.7", "LA")],
                &[("2.5.4.9", "Main")],
                &[("2.5.4.17", "90001")],
                &[("2.5.4.10", "NATS")],
                &[("2.5.4.11", "Dev")],
                &[(COMMON_NAME, "bob")],
                &[(SERIAL_NUMBER, "7")],
            ]),
            ..CertificateNames::default()
        };
        const NOW: &str =
            "SERIALNUMBER=7,CN=bob,OU=Dev,O=NATS,POSTALCODE=90001,STREET=Main,L=LA,ST=CA,C=US";
        const OLDER: &str =
            "SERIALNUMBER=7,CN=bob,POSTALCODE=90001,STREET=Main,ST=CA,L=LA,OU=Dev,O=NATS,C=US";
        const OLDER_WITH_DOMAIN: &str = "SERIALNUMBER=7,CN=bob,POSTALCODE=90001,STREET=Main,ST=CA,L=LA,OU=Dev,O=NATS,C=US,DC=org";
        // Match by text only, as for a name that differs from the subject in more than order.
        let by_text = |users: &'static [&'static str]| {
            let by_text = |text: &str| users.iter().find(|user| **user == text);
            let mut log_lines = Vec::new();
            let user = info.find_user(by_text, |_| None, &mut |line| log_lines.push(line));
            (user.copied(), log_lines.pop().unwrap_or_default())
        };
        for text in [NOW, OLDER] {
            let (user, log_lines) = by_text(if text == NOW { &[NOW] } else { &[OLDER] });
            assert_eq!(user, Some(text));
            assert_eq!(
                log_lines,
                format!("Using certificate subject for auth [\"{text}\"]")
            );
        }
        assert_eq!(by_text(&[OLDER, NOW]).0, Some(NOW));
        assert_eq!(by_text(&[OLDER_WITH_DOMAIN, NOW]).0, Some(NOW));
        let (user, log_lines) = by_text(&[OLDER_WITH_DOMAIN]);
        assert_eq!(user, Some(OLDER_WITH_DOMAIN));
        assert!(
            log_lines.starts_with("Using RDNSequence for auth"),
            "{log_lines}"
        );
        let (user, log_lines) = by_text(&["CN=bob"]);
        assert_eq!(user, None);
        assert_eq!(log_lines, format!("User in cert [\"{NOW}\"], not found"));
    }
}
