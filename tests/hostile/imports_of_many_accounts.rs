//! A stream with 300 importing accounts: each message goes to all of them.

use crate::stage::Attack;
use crate::support::RawClient;
use std::fmt::Write;

const ACCOUNTS: usize = 300;

#[test]
fn imports_of_many_accounts() {
    let mut config = String::from(
        "accounts {\n NEWS { users: [ {user: news, password: p} ], exports: [ {stream: \"news.>\"} ] }\n \
         QUIET { users: [ {user: quiet, password: p} ] }\n",
    );
    for number in 0..ACCOUNTS {
        let account = format!(
            " R{number} {{ users: [ {{user: r{number}, password: p}} ], \
             imports: [ {{stream: {{account: NEWS, subject: \"news.>\"}}, prefix: \"in.{number}\"}} ] }}"
        );
        writeln!(config, "{account}").expect("writing to memory works");
    }
    config.push_str("}\nno_auth_user: quiet");
    let messages = b"PUB news.of.today 5\r\nhello\r\n".repeat(1000);
    let attack = Attack::named("messages of a stream that 300 accounts import");
    attack.config(&config).run(|target| {
        let readers: Vec<RawClient> = (0..ACCOUNTS)
            .map(|number| {
                let login = format!(r#""user":"r{number}","pass":"p""#);
                let mut reader = crate::support::actors::knock(target.address(), &login);
                reader.send(b"SUB > 1\r\n").expect("the server reads");
                target.settle(&mut reader).expect("the server answers");
                reader
            })
            .collect();
        target.while_listening(&readers, || target.flood(target.join_as("news"), &messages));
    });
}
