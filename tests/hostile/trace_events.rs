//! Traced messages whose events have very many subscribers.

use crate::stage::{Attack, lines};

#[test]
fn trace_events() {
    let block = "NATS/1.0\r\nNats-Trace-Dest: t\r\n\r\n";
    let messages = format!("HPUB x {0} {0}\r\n{block}\r\n", block.len()).repeat(40);
    let attack = Attack::named("events of traces for 20,000 subscriptions");
    // Until they are closed, the subscribers are slow consumers.
    attack.config("max_pending: 4MB").run(|target| {
        let subscribe = |_| {
            let mut listener = target.join();
            let words = lines(1000, |sid| format!("SUB t {sid}"));
            listener.send(&words).expect("the server reads");
            target.settle(&mut listener).expect("the server answers");
            listener
        };
        let listeners: Vec<_> = (0..20).map(subscribe).collect();
        target.while_listening(&listeners, || {
            target.send_in_rounds(target.join(), messages.as_bytes());
        });
    });
}
