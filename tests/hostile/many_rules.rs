//! Small operations of a client whose account or user has very many rules.

use crate::stage::{Attack, lines};

fn text(count: usize, line: impl Fn(usize) -> String) -> String {
    String::from_utf8_lossy(&lines(count, line)).into_owned()
}

#[test]
fn permissions_that_all_match() {
    const TOKENS: usize = 13;
    let token = |number: usize, place: usize| ["a.", "*."][number >> place & 1];
    let denied = text(1 << TOKENS, |number| {
        let start: String = (0..TOKENS).map(|place| token(number, place)).collect();
        format!("\"{start}z\"")
    });
    let config = format!(
        "authorization {{ users: [{{ user: quiet, password: p }},\n\
         {{ user: ruled, password: p, permissions: {{ publish: {{ deny: [\n{denied}] }} }} }}] }}\n\
         no_auth_user: quiet"
    );
    let start = "a.".repeat(TOKENS);
    let messages = lines(1000, |number| format!("PUB {start}{number} 0\r\n"));
    let attack = Attack::named("messages that are compared with 8,192 permissions");
    attack.config(&config).run(|target| {
        target.send_in_rounds(target.join_as("ruled"), &messages);
    });
}

#[test]
fn mappings_and_imports() {
    const COUNT: usize = 4000;
    let mappings = text(COUNT, |number| format!("\"m.*.{number}\": \"n.$1\""));
    let imports = text(COUNT, |number| {
        format!("{{ stream: {{ account: B, subject: \"i.{number}\" }} }}")
    });
    let config = format!(
        "accounts {{ B {{ users: [{{ user: b, password: p }}], exports: [{{ stream: \"i.>\" }}] }}\n\
         A {{ users: [{{ user: a, password: p }}], mappings {{\n{mappings}}}, imports: [\n{imports}] }} }}\n\
         no_auth_user: b"
    );
    let mut operations = lines(2000, |number| format!("PUB m.{number}.x 0\r\n"));
    operations.extend(lines(500, |number| format!("SUB i.x{number} 1\r\nUNSUB 1")));
    let attack =
        Attack::named("messages and subscriptions in an account with 4,000 mappings and imports");
    attack.config(&config).run(|target| {
        target.send_in_rounds(target.join_as("a"), &operations);
    });
}
