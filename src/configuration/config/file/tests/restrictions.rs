//! A setting that looks like a restriction must either be enforced or be rejected.

use super::configure;

fn check(text: &str) -> Result<(), String> {
    configure(&["-t", "-c", "a.conf"], text).map(drop)
}

#[test]
fn a_claim_counts_as_it_is_typed() {
    let with = |rule: &str| {
        let issuer = r#"issuer: "https://example.com", audience: nats"#;
        check(&format!(
            "max_payload: 5k\nauthorization {{ oidc: [{{ {issuer}, rules: [{{ {rule} }}] }}] }}"
        ))
    };
    assert_eq!(
        with(r#"claims { a: 123, b: [true, "NO"], c: "007" }"#),
        Ok(())
    );
    for (rule, reason) in [
        ("claims { tid: 00123 }", "put it in quotes"),
        ("claims { tid: $max_payload }", "put it in quotes"),
        ("claims { land: [NO, SE] }", "put it in quotes"),
        ("claims { groups: admins, groups: staff }", "is given twice"),
        ("claims { a: b }, claims { c: d }", "is given twice"),
    ] {
        let found = with(rule).expect_err(rule);
        assert!(found.contains(reason), "{found}");
    }
}

#[test]
fn a_mistake_in_a_restriction_is_named() {
    let user = |grants| {
        format!(
            "authorization {{ users: [{{ user: a, password: b, permissions {{ {grants} }} }}] }}"
        )
    };
    for (text, reason) in [
        (
            user("streams { ORDERS: [reed] }"),
            "\"reed\" is not a valid right",
        ),
        (
            user("buckets { KV_cfg: read }"),
            "to grant that bucket, write cfg",
        ),
        ("tls { crl_file: \"\" }".to_owned(), "crl_file is empty"),
        (
            "tls { crl_file: a, crl_file: b }".to_owned(),
            "is given twice",
        ),
    ] {
        let found = check(&text).expect_err(&text);
        assert!(found.contains(reason), "{found}");
    }
}
