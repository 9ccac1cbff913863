//! Authenticates other servers that join the cluster. *Runs off the shards, for each new route and
//! after a reload.*
//!
//! The rules follow nats-server (`auth.go`, `isRouterAuthorized`).

use super::CertificateNames;
use super::distinguished_name::DistinguishedName;
use super::password::{Comparison, Password};
use trunkline_configuration::config::Cluster;
use trunkline_configuration::config::cluster::Login;
use trunkline_configuration::model::Secret;
use trunkline_protocols::wire::tls::peer::PeerCertificate;

/// The credentials that another server presented in a route's handshake.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ServerCredentials {
    /// `None` for an outbound route, on which the other server does not log in.
    pub login: Option<Login>,
    pub certificate: Option<PeerCertificate>,
}

impl ServerCredentials {
    /// Whether the certificate's key is among `pinned_certs`. `true` if none are configured.
    pub fn is_pinned(&self, cluster: &Cluster) -> bool {
        let tls = cluster.tls.as_ref();
        let pinned = tls.and_then(|tls| tls.pinned_certs.as_ref());
        let key = self.certificate.as_ref().map(|cert| &cert.key_sha256);
        pinned.is_none_or(|pinned| key.is_some_and(|key| pinned.contains(key)))
    }

    /// Whether the login is valid. May take as long as [`admits_server`].
    pub fn is_admitted(&self, cluster: &Cluster) -> bool {
        let certificate = self.certificate.as_ref().map(CertificateNames::from);
        self.login.as_ref().is_none_or(|login| {
            admits_server(cluster, &login.user, &login.password, certificate.as_ref())
        })
    }
}

/// Whether all credentials get the same verdict under both configurations.
pub fn has_same_route_auth(old: &Cluster, new: &Cluster) -> bool {
    let checks_urls = old.tls.as_ref().is_some_and(|tls| tls.checks_known_urls);
    old.login == new.login && old.tls == new.tls && (!checks_urls || old.routes == new.routes)
}

/// Whether a server with this login and leaf certificate may join. Blocks for a full comparison if
/// the password is a bcrypt hash.
pub fn admits_server(
    cluster: &Cluster,
    user: &str,
    password: &Secret,
    certificate: Option<&CertificateNames>,
) -> bool {
    // Either TLS option replaces the password with the certificate.
    let tls = cluster.tls.as_ref();
    if tls.is_some_and(|tls| tls.checks_known_urls) {
        return certificate.is_some_and(|certificate| names_route_host(certificate, cluster));
    }
    if tls.is_some_and(|tls| tls.map) {
        let claim = certificate.zip(cluster.login.as_ref());
        return claim.is_some_and(|(certificate, login)| identifies_user(certificate, &login.user));
    }

    let Some(login) = &cluster.login else {
        return true;
    };
    let is_match = match Password::new(&login.password).compare(password) {
        Comparison::Match => true,
        Comparison::Mismatch => false,
        Comparison::Deferred(check) => check.run().is_some(),
    };
    is_match && login.user == user
}

/// Whether a certificate is valid for the host of a configured route.
fn names_route_host(certificate: &CertificateNames, cluster: &Cluster) -> bool {
    let names = &certificate.dns_names;
    let mut hosts = cluster.routes.iter().map(|url| &url.host);
    hosts.any(|host| names.iter().any(|name| matches_host(name, host)))
}

/// Whether a certificate belongs to this user.
fn identifies_user(certificate: &CertificateNames, user: &str) -> bool {
    let user_as_subject = DistinguishedName::parse(user);
    let by_text = |text: &str| (text == user).then_some(&());
    let by_subject = |subject: &DistinguishedName| {
        let is_match = user_as_subject.as_ref()?.eq_ignoring_order(subject);
        is_match.then_some((user, &()))
    };
    certificate
        .find_user(by_text, by_subject, &mut drop)
        .is_some()
}

/// Whether a name in a certificate matches `host`. The name's first label may be `*` (RFC 6125).
fn matches_host(name: &str, host: &str) -> bool {
    match name.strip_prefix("*.") {
        Some(domain) => {
            let rest = host.split_once('.').map(|(_, rest)| rest);
            rest.is_some_and(|rest| rest.eq_ignore_ascii_case(domain))
        }
        None => name.eq_ignore_ascii_case(host),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use trunkline_configuration::config::Tls;
    use trunkline_configuration::config::cluster::RouteUrl;

    fn certificate(dns_name: &str) -> CertificateNames {
        CertificateNames {
            dns_names: vec![dns_name.to_owned()],
            ..CertificateNames::default()
        }
    }

    fn login(user: &str, password: &str) -> Option<Login> {
        let user = user.to_owned();
        let password = Secret::new(password);
        Some(Login { user, password })
    }

    #[test]
    fn a_hashed_password_needs_its_user() {
        let hash = bcrypt::hash_with_salt("secret", 4, [7; 16]).unwrap();
        let cluster = Cluster {
            login: login("route", &hash.to_string()),
            ..Cluster::default()
        };
        let admits = |user, password| admits_server(&cluster, user, &Secret::new(password), None);
        assert!(admits("route", "secret"));
        assert!(!admits("route", "guess") && !admits("other", "secret"));
    }

    #[test]
    fn certificates_stand_for_the_user_or_for_a_configured_host() {
        let with = |tls: Tls| Cluster {
            login: login("a.example.com", "secret"),
            routes: vec![RouteUrl::parse("nats://b.example.com").unwrap()],
            tls: Some(tls),
            ..Cluster::default()
        };
        let admits = |cluster: &Cluster, name| {
            let password = Secret::new("secret");
            admits_server(
                cluster,
                "a.example.com",
                &password,
                Some(&certificate(name)),
            )
        };
        let mapping = with(Tls {
            map: true,
            ..Tls::default()
        });
        assert!(admits(&mapping, "a.example.com") && !admits(&mapping, "b.example.com"));
        let checking = with(Tls {
            checks_known_urls: true,
            ..Tls::default()
        });
        assert!(admits(&checking, "B.example.com") && admits(&checking, "*.example.com"));
        assert!(!admits(&checking, "a.example.com") && !admits(&checking, "*.com"));
    }
}
