//! A publisher without echo that is each member of a large queue group: all refuse its messages.

use crate::stage::{Attack, Shard, lines};

#[test]
fn own_queue_members() {
    let members = lines(30_000, |sid| format!("SUB a q {sid}"));
    let messages = b"PUB a 0\r\n\r\n".repeat(500);
    let attack = Attack::named("a client without echo publishes to its own 30,000 queue members");
    attack.run(|target| {
        let mut client = target.join_on(Shard::Attacked, r#","echo":false"#);
        client.send(&members).expect("the server reads");
        target.send_in_rounds(client, &messages);
    });
}
