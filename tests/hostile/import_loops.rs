//! Service imports in which one message never comes to an end.

use crate::stage::{Attack, lines};

#[test]
fn measurements_that_are_requests() {
    let config = r#"accounts {
      SYS {}
      A { users: [{ user: a, password: p }]
          exports: [{ service: a, latency: { sampling: 100, subject: of_a } }]
          imports: [{ service: { account: B, subject: b }, to: of_a }] }
      B { exports: [{ service: b, latency: { sampling: 100, subject: of_b } }]
          imports: [{ service: { account: A, subject: a }, to: of_b }] }
    }
    system_account: SYS
    no_auth_user: a"#;
    let messages = b"PUB of_a 0\r\n\r\n".repeat(10);
    let attack =
        Attack::named("two services whose latency measurements are requests to each other");
    attack
        .config(config)
        .run(|target| target.send_in_rounds(target.join(), &messages));
}

#[test]
fn chains_that_fork() {
    const LEVELS: usize = 20;
    const EXPORTS: &str = r#"exports: [{ service: "s.>" }]"#;
    let accounts = lines(LEVELS, |level| {
        let next = level + 1;
        let import = |end| format!("{{ service: {{ account: A{next}, subject: \"s.{end}\" }} }}");
        let imports = [import("a.*"), import("*.b")].join(", ");
        format!(
            "A{level} {{ users: [{{ user: u{level}, password: p }}], {EXPORTS}, imports: [{imports}] }}"
        )
    });
    let accounts = String::from_utf8_lossy(&accounts);
    let config = format!("accounts {{\n{accounts}A{LEVELS} {{ {EXPORTS} }} }}\nno_auth_user: u0");
    let attack = Attack::named("a request through 20 accounts that each import it twice");
    // nats-server takes these imports for a cycle, and does not start.
    attack.config(&config).only_trunkline().run(|target| {
        target.send_in_rounds(target.join(), b"PUB s.a.b 0\r\n\r\n");
    });
}
