//! Cipher suites and curves, looked up by their names in configuration files.
//!
//! As in nats-server, list order is the server's preference. As in Go, the TLS 1.3 suites are
//! always enabled, and a list of suites only applies to TLS 1.2. rustls deliberately omits some
//! suites (CBC, RSA without forward secrecy, 3DES, RC4), and requesting one of them is an error.

use super::curve_p521::SECP521R1;
use rustls::SupportedCipherSuite;
use rustls::crypto::aws_lc_rs::{cipher_suite as suite, kx_group as curve};
use rustls::crypto::{CryptoProvider, SupportedKxGroup, aws_lc_rs};
use std::fmt::Display;

/// The suites of TLS 1.3. AES-128 is first: it costs an eighth less than AES-256, and Go prefers
/// it, too.
const TLS_1_3: [SupportedCipherSuite; 3] = [
    suite::TLS13_AES_128_GCM_SHA256,
    suite::TLS13_AES_256_GCM_SHA384,
    suite::TLS13_CHACHA20_POLY1305_SHA256,
];

/// The suites of TLS 1.2 that rustls supports.
const TLS_1_2: [SupportedCipherSuite; 6] = [
    suite::TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256,
    suite::TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    suite::TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    suite::TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384,
    suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
];

/// Go's aliases for suites in [`TLS_1_2`].
const ALIASES: [(&str, SupportedCipherSuite); 2] = [
    (
        "TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305",
        suite::TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
    (
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        suite::TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    ),
];

/// The supported curves, with nats-server's names and in its order of preference.
const CURVES: [(&str, &dyn SupportedKxGroup); 6] = [
    ("X25519MLKEM768", curve::X25519MLKEM768),
    ("SecP256r1MLKEM768", curve::SECP256R1MLKEM768),
    ("X25519", curve::X25519),
    ("CurveP256", curve::SECP256R1),
    ("CurveP384", curve::SECP384R1),
    ("CurveP521", SECP521R1),
];

/// The IANA name of a suite. Go uses the same.
pub(super) fn name(suite: SupportedCipherSuite) -> &'static str {
    let name = suite.suite().as_str().unwrap_or("unknown");
    // rustls uses the prefix `TLS13_`, where IANA and Go use `TLS_`.
    match name {
        "TLS13_AES_128_GCM_SHA256" => "TLS_AES_128_GCM_SHA256",
        "TLS13_AES_256_GCM_SHA384" => "TLS_AES_256_GCM_SHA384",
        "TLS13_CHACHA20_POLY1305_SHA256" => "TLS_CHACHA20_POLY1305_SHA256",
        other => other,
    }
}

/// Returns an aws-lc provider with the given suites and curves. An empty list means the default.
///
/// # Errors
/// If a name is unknown.
pub(super) fn provider(suites: &[String], curves: &[String]) -> Result<CryptoProvider, String> {
    Ok(CryptoProvider {
        cipher_suites: cipher_suites(suites)?,
        kx_groups: kx_groups(curves)?,
        ..aws_lc_rs::default_provider()
    })
}

fn cipher_suites(requested: &[String]) -> Result<Vec<SupportedCipherSuite>, String> {
    let mut chosen = TLS_1_3.to_vec();
    if requested.is_empty() {
        chosen.extend(TLS_1_2);
    }
    for requested in requested {
        let supported = TLS_1_3.iter().chain(&TLS_1_2).copied();
        let aliases = ALIASES.iter().copied();
        let mut named = supported.map(|suite| (name(suite), suite)).chain(aliases);
        let Some((_, suite)) = named.find(|(name, _)| name == requested) else {
            let supported = TLS_1_3.iter().chain(&TLS_1_2).map(|suite| name(*suite));
            return Err(not_supported("cipher suite", requested, supported));
        };
        if !chosen.contains(&suite) {
            chosen.push(suite);
        }
    }
    Ok(chosen)
}

fn kx_groups(requested: &[String]) -> Result<Vec<&'static dyn SupportedKxGroup>, String> {
    if requested.is_empty() {
        return Ok(CURVES.iter().map(|(_, curve)| *curve).collect());
    }
    let find = |requested: &String| {
        let found = CURVES.iter().find(|(name, _)| name == requested);
        found.map(|(_, curve)| *curve).ok_or_else(|| {
            let supported = CURVES.iter().map(|(name, _)| *name);
            not_supported("curve preference", requested, supported)
        })
    };
    requested.iter().map(find).collect()
}

fn not_supported<N: Display>(
    kind: &str,
    requested: &str,
    supported: impl Iterator<Item = N>,
) -> String {
    let supported: Vec<String> = supported.map(|name| name.to_string()).collect();
    format!(
        "{kind} {requested} is not supported; supported values: {}",
        supported.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(requested: &[&str]) -> Result<Vec<&'static str>, String> {
        let requested: Vec<String> = requested.iter().map(|name| (*name).to_owned()).collect();
        let provider = provider(&requested, &[])?;
        Ok(provider
            .cipher_suites
            .iter()
            .map(|suite| name(*suite))
            .collect())
    }

    #[test]
    fn a_list_of_suites_leaves_tls_1_3_alone() {
        let tls_1_3 = [
            "TLS_AES_128_GCM_SHA256",
            "TLS_AES_256_GCM_SHA384",
            "TLS_CHACHA20_POLY1305_SHA256",
        ];
        assert_eq!(names(&["TLS_AES_256_GCM_SHA384"]).unwrap(), tls_1_3);
        let one = "TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384";
        assert_eq!(names(&[one, one]).unwrap(), [&tls_1_3[..], &[one]].concat());
        assert_eq!(names(&[]).unwrap().len(), 9);
        let other = names(&["TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305"]).unwrap();
        assert_eq!(other[3], "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256");
    }

    #[test]
    fn an_unknown_suite_or_curve_is_an_error() {
        let error = names(&["TLS_RSA_WITH_AES_128_CBC_SHA"]).unwrap_err();
        assert!(error.starts_with(
            "cipher suite TLS_RSA_WITH_AES_128_CBC_SHA is not supported; supported values: TLS_AES"
        ));
        let error = provider(&[], &["SecP384r1MLKEM1024".to_owned()]).unwrap_err();
        assert!(
            error.starts_with("curve preference SecP384r1MLKEM1024 is not supported"),
            "{error}"
        );
    }

    #[test]
    fn curves_keep_the_configured_order() {
        let requested = ["CurveP384".to_owned(), "X25519".to_owned()];
        let provider = provider(&[], &requested).unwrap();
        let groups: Vec<_> = provider
            .kx_groups
            .iter()
            .map(|group| group.name())
            .collect();
        assert_eq!(
            groups,
            [rustls::NamedGroup::secp384r1, rustls::NamedGroup::X25519]
        );
    }
}
