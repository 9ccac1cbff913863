//! Tests that startup errors explain what is wrong with the server's certificates and keys.

use super::super::pair::{Purpose, TODAY, TestTlsEnvironment, tls_block};
use super::super::{Acceptor, Connector, own_trust};
use trunkline_configuration::config::Tls;
use trunkline_configuration::config::tls::CertificateFiles;

#[test]
fn errors_name_the_faulty_file() {
    let mut world = TestTlsEnvironment::new();
    world.put("empty.pem", "");
    world.put(
        "broken.pem",
        "-----BEGIN CERTIFICATE-----\n????\n-----END CERTIFICATE-----\n",
    );
    world.put(
        "locked.key",
        "-----BEGIN ENCRYPTED PRIVATE KEY-----\nAAAA\n-----END ENCRYPTED PRIVATE KEY-----\n",
    );
    world.issue("other", &["other"], Purpose::Server);
    let error = |certificate: &str, key: &str| {
        let mut tls = tls_block();
        tls.certificates = vec![CertificateFiles {
            certificate: certificate.into(),
            key: key.into(),
        }];
        Acceptor::new(&tls, &world).unwrap_err()
    };
    assert_eq!(
        error("gone.pem", "server.key"),
        "open gone.pem: no such file or directory"
    );
    assert_eq!(
        error("empty.pem", "server.key"),
        "empty.pem has no certificate in it (PEM)"
    );
    assert!(error("broken.pem", "server.key").starts_with("broken.pem is not in PEM format"));
    assert_eq!(
        error("server.pem", "server.pem"),
        "server.pem has no private key in it (PEM)"
    );
    assert!(
        error("server.pem", "locked.key").starts_with("the private key in locked.key is encrypted")
    );
    assert_eq!(
        error("server.pem", "other.key"),
        "the private key in other.key does not match the public key in server.pem"
    );
    let ca = |verify: bool, ca_file: Option<&str>| {
        let tls = Tls {
            verify,
            ca_file: ca_file.map(Into::into),
            ..tls_block()
        };
        Acceptor::new(&tls, &world).unwrap_err()
    };
    for verify in [true, false] {
        assert_eq!(
            ca(verify, Some("gone.pem")),
            "open gone.pem: no such file or directory"
        );
        assert_eq!(
            ca(verify, Some("server.key")),
            "server.key has no certificate in it (PEM)"
        );
    }
    assert_eq!(ca(true, None), "no system authorities in a test");
    let none = Acceptor::new(
        &Tls {
            certificates: Vec::new(),
            ..tls_block()
        },
        &world,
    );
    assert!(none.unwrap_err().contains("cert_file"));
}

#[test]
fn a_short_rsa_key_is_an_error_with_its_length() {
    let mut world = TestTlsEnvironment::new();
    world.put("short.pem", SHORT_RSA_CERTIFICATE);
    world.put("short.key", SHORT_RSA_KEY);
    let mut tls = tls_block();
    tls.certificates = vec![CertificateFiles {
        certificate: "short.pem".into(),
        key: "short.key".into(),
    }];
    assert_eq!(
        Acceptor::new(&tls, &world).unwrap_err(),
        "the RSA key of the certificate in short.pem has 1024 bits: 2048 is the secure minimum"
    );
    let tls = Tls {
        verify: true,
        ca_file: Some("short.pem".into()),
        ..tls_block()
    };
    assert_eq!(
        world.acceptor(&tls).warnings(),
        ["A CA in short.pem has an RSA key of 1024 bits: certificates that it signed are rejected"]
    );
}

const SHORT_RSA_CERTIFICATE: &str = "\
-----BEGIN CERTIFICATE-----\n\
MIICBjCCAW+gAwIBAgIUT7ASWLUPxPE0WNd+nL9LovzTs58wDQYJKoZIhvcNAQEL\n\
BQAwFDESMBAGA1UEAwwJbG9jYWxob3N0MCAXDTI2MTIwMTAxNDI1OFoYDzIxMjYx\n\
MTA3MDE0MjU4WjAUMRIwEAYDVQQDDAlsb2NhbGhvc3QwgZ8wDQYJKoZIhvcNAQEB\n\
BQADgY0AMIGJAoGBAMrHwHTlh4hXTjkqGpmYSleKybAy/F0dxtg6scuBK16TEW1w\n\
D66VO2Zj2zZya1+Remf5qfhLcu7+KMzeYGPnRKMnIZbtXOESe6sf+11HqLabAb1w\n\
ScBmpkVGzgm3bzrkPMptIXFjdKNoPr+n3rBvQugX7QVd7RrUE7gWtrSpNh+HAgMB\n\
AAGjUzBRMB0GA1UdDgQWBBTDvGVg4oEezVwwU5KOBf0EuKFtVDAfBgNVHSMEGDAW\n\
gBTDvGVg4oEezVwwU5KOBf0EuKFtVDAPBgNVHRMBAf8EBTADAQH/MA0GCSqGSIb3\n\
DQEBCwUAA4GBAF0fyLm5+3xQHv33/DKMalT+Qi61c+gQrjMEBpRHQlXvwf+dDrTc\n\
8DGNXvKq4z+mB/hvhzuFJAlFWR1RGlFHF+XS7rn9sxpxXnTPGVSeAOEU//cUATRQ\n\
sexK1EWgzSJaykabD3XcnbSxIDy34XgUaGKVAkn60pkOu84kW417LShi\n\
-----END CERTIFICATE-----\n";
const SHORT_RSA_KEY: &str = "\
-----BEGIN PRIVATE KEY-----\n\
MIICeAIBADANBgkqhkiG9w0BAQEFAASCAmIwggJeAgEAAoGBAMrHwHTlh4hXTjkq\n\
GpmYSleKybAy/F0dxtg6scuBK16TEW1wD66VO2Zj2zZya1+Remf5qfhLcu7+KMze\n\
YGPnRKMnIZbtXOESe6sf+11HqLabAb1wScBmpkVGzgm3bzrkPMptIXFjdKNoPr+n\n\
3rBvQugX7QVd7RrUE7gWtrSpNh+HAgMBAAECgYEApm742Xkimpb9zxFtr689JUj2\n\
bTYLx+mOsR7LmvozvHX9EdOuK1602D8RR0j2NARVcU2LYg2bEeltV2kVuCmzPLef\n\
Sq6mgDA3mVdOr1ZveZ8C8RkfUi1NY1RL91rdBFjVKGCZegrsaw8Qm4XTVGcsYnvv\n\
+rux+f5U47Zg0yK3IzECQQDt5YPdptmhTwVRVqh4ZWAAT9OmiALMuRhPZ6H1RQTr\n\
YPZ31FmjJgHJNa8sc7KxnKgyRzPuFf9v+ev82if0g/LbAkEA2jYiKuF3rki/lqfL\n\
9nmyu0O8cRIqbszbeuRTwZKuGxR+zo/B3SfQorOdMSaK5dLADXYeI3Nwtp83xKsc\n\
5OzHxQJBAL4kDLJzMkzQmOJ7Deo0tHdrVjIrUXmJk1mb7gHYaWcsN7JtAjv5G8JT\n\
azBvROra2EBfUq0/3csFCU4um3K+p7MCQQDIWElYi3gBqUNWRCss2iFyc8dxHRee\n\
cTHWDAqmQFDgBhpC9pQsw+B3cWeSd+uxBKVV9qvHKrdCxL5EMEKwIIFtAkBi5Khm\n\
ngSgrQbD3XXYrKd8PqtOolATL61xDz7BFdo5oiGCxwAdGtSKFV4Rg5EJazYCGmsy\n\
76bwvCyetO06vDCP\n\
-----END PRIVATE KEY-----\n";

#[test]
fn an_expired_own_certificate_is_a_warning() {
    let world = TestTlsEnvironment::new();
    assert!(world.acceptor(&tls_block()).warnings().is_empty());
    world.set_today(TODAY + 366 * 86_400);
    assert_eq!(
        world.acceptor(&tls_block()).warnings(),
        ["The certificate in server.pem has expired"]
    );
    assert_eq!(
        world.acceptor(&tls_block()).not_after(),
        Some(1_798_761_600)
    );
}

#[test]
fn a_route_certificate_for_only_one_end_is_a_warning() {
    let mut world = TestTlsEnvironment::new();
    let tls = Tls {
        verify: true,
        ..tls_block()
    };
    for purpose in [Purpose::Server, Purpose::Client] {
        world.issue("server", &["localhost"], purpose);
        let acceptor = world.acceptor(&tls);
        let connector = Connector::new(&tls, std::iter::empty(), &world).expect("a connector");
        let warning = own_trust::warning(&tls, &acceptor, &connector).expect("a warning");
        assert!(warning.ends_with("incompatible key usage"), "{warning}");
    }
}
