package main

import (
	"os"
	"path/filepath"
	"strings"
	"sync"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/stan.go"
)

// streamingBehaviours use stan.go. node/streaming.js has the same ones.
var streamingBehaviours = []behaviour{
	{"publish_and_replay", publishAndReplay},
	{"publish_5000_at_once", publish5000AtOnce},
	{"durable", durable},
	{"durable_group", durableGroup},
	{"redelivery", redelivery},
	{"refusals", refusals},
	{"replaced_client", replacedClient},
	{"killed_server", killedServer},
}

const streamingSettings = `streaming {
	cluster_id: shop, store: file, dir: store
	hb_interval: "100ms"
	store_limits { max_channels: 2 }
}`

func (b *bench) startStreaming() *server {
	file := filepath.Join(b.folder, "conf")
	must(os.WriteFile(file, []byte(streamingSettings), 0o600))
	server := b.start("-c", file)
	awaitStreaming(server, 1)
	return server
}

func awaitStreaming(server *server, starts int) {
	eventually("the server takes streaming clients", func() bool {
		return strings.Count(string(got(os.ReadFile(server.logPath()))), "Streaming Server is ready") >= starts
	})
}

func register(connection *nats.Conn, id string, options ...stan.Option) (stan.Conn, error) {
	return stan.Connect("shop", id, append(options, stan.NatsConn(connection), stan.ConnectWait(waitMax))...)
}

func (b *bench) streamingClient(server *server, id string) stan.Conn {
	return got(register(b.connect(server), id))
}

func send(client stan.Conn, texts ...string) {
	for _, text := range texts {
		must(client.Publish("orders", []byte(text)))
	}
}

// deliveries collects the messages of subscriptions.
type deliveries chan *stan.Msg

func newDeliveries() deliveries { return make(deliveries, 10_000) }

func (d deliveries) subscribe(client stan.Conn, group string, options ...stan.SubscriptionOption) stan.Subscription {
	collect := func(message *stan.Msg) { d <- message }
	return got(client.QueueSubscribe("orders", group, collect, append(options, stan.SetManualAckMode())...))
}

func (d deliveries) next() *stan.Msg {
	select {
	case message := <-d:
		return message
	case <-time.After(waitMax):
		panic(failure("no delivery"))
	}
}

// work acknowledges the next messages, and gives their texts.
func (d deliveries) work(count int) []string {
	texts := make([]string, count)
	for number := range texts {
		message := d.next()
		must(message.Ack())
		texts[number] = string(message.Data)
	}
	return texts
}

func publishAndReplay(b *bench) {
	client := b.streamingClient(b.startStreaming(), "me")
	send(client, "a", "b", "c")
	starts := map[string]stan.SubscriptionOption{
		"a b c d": stan.DeliverAllAvailable(),
		"b c d":   stan.StartAtSequence(2),
		"c d":     stan.StartWithLastReceived(),
		"d":       stan.MaxInflight(1),
	}
	seen := map[string]deliveries{}
	for wanted, start := range starts {
		seen[wanted] = newDeliveries()
		seen[wanted].subscribe(client, "", start)
	}
	send(client, "d")
	for wanted, one := range seen {
		texts := strings.Fields(wanted)
		checkEqual(one.work(len(texts)), texts, "the messages from a start position")
	}
	recent := newDeliveries()
	recent.subscribe(client, "", stan.StartAtTimeDelta(time.Hour))
	first := recent.next()
	check(first.Sequence == 1 && first.Subject == "orders", "the first message is %v", first)
	check(time.Since(time.Unix(0, first.Timestamp)).Abs() < time.Minute, "its time is %v", first.Timestamp)
	must(client.Close())
}

func publish5000AtOnce(b *bench) {
	client := b.streamingClient(b.startStreaming(), "me")
	seen := newDeliveries()
	seen.subscribe(client, "")
	texts := numbers(5000)
	acks := make(chan error, len(texts))
	for _, text := range texts {
		got(client.PublishAsync("orders", []byte(text), func(_ string, err error) { acks <- err }))
	}
	checkEqual(seen.work(len(texts)), texts, "the messages")
	for range texts {
		must(<-acks)
	}
}

func durable(b *bench) {
	server := b.startStreaming()
	options := []stan.SubscriptionOption{stan.DurableName("billing"), stan.DeliverAllAvailable()}
	client, seen := b.streamingClient(server, "me"), newDeliveries()
	send(client, "a", "b")
	seen.subscribe(client, "", options...)
	checkEqual(seen.work(1), []string{"a"}, "before the close")
	seen.next()
	must(client.Close())

	client = b.streamingClient(server, "me")
	send(client, "c")
	subscription := seen.subscribe(client, "", options...)
	checkEqual(seen.work(2), []string{"b", "c"}, "after the close")
	must(subscription.Unsubscribe())
	seen.subscribe(client, "", options...)
	checkEqual(seen.work(3), []string{"a", "b", "c"}, "after the unsubscribe")
}

func durableGroup(b *bench) {
	server := b.startStreaming()
	options := []stan.SubscriptionOption{stan.DurableName("billing"), stan.MaxInflight(5)}
	one, two, seen := b.streamingClient(server, "one"), b.streamingClient(server, "two"), newDeliveries()
	members := []stan.Subscription{seen.subscribe(one, "workers", options...), seen.subscribe(two, "workers", options...)}
	send(one, numbers(100)...)
	checkEqual(sorted(seen.work(100)...), sorted(numbers(100)...), "the messages of the group")
	for _, member := range members {
		check(got(member.Delivered()) > 0, "a member has got nothing")
		must(member.Close())
	}
	send(one, "later")
	seen.subscribe(b.streamingClient(server, "three"), "workers", options...)
	checkEqual(seen.work(1), []string{"later"}, "what a new member gets")
}

func redelivery(b *bench) {
	client, seen := b.streamingClient(b.startStreaming(), "me"), newDeliveries()
	seen.subscribe(client, "", stan.AckWait(time.Second), stan.MaxInflight(1))
	send(client, "a", "b")
	first, again := seen.next(), seen.next()
	check(first.Sequence == 1 && !first.Redelivered, "the first delivery is %v", first)
	check(again.Sequence == 1 && again.Redelivered && again.RedeliveryCount == 1, "the second is %v", again)
	must(again.Ack())
	for seen.next().Sequence != 2 {
	}
}

func refusals(b *bench) {
	server := b.startStreaming()
	client := b.streamingClient(server, "me")
	says := func(err error, text string) { check(err != nil && err.Error() == text, "wanted %q, saw %v", text, err) }
	_, err := register(b.connect(server), "me")
	says(err, "stan: clientID already registered")
	newDeliveries().subscribe(client, "", stan.DurableName("billing"))
	_, err = client.Subscribe("orders", func(*stan.Msg) {}, stan.DurableName("billing"))
	says(err, "stan: duplicate durable registration")
	_, err = client.Subscribe("orders.*", func(*stan.Msg) {})
	says(err, "stan: invalid subject")
	must(client.Publish("second", nil))
	says(client.Publish("third", nil), "too many channels")
}

func replacedClient(b *bench) {
	server := b.startStreaming()
	lost := make(chan error, 1)
	// The connection comes back only when the successor has the id.
	var successor sync.WaitGroup
	successor.Add(1)
	connection := b.connect(server, staying(nats.CustomReconnectDelay(func(int) time.Duration {
		successor.Wait()
		return 0
	}))...)
	got(register(connection, "me", stan.Pings(1, 20), stan.SetConnectionLostHandler(func(_ stan.Conn, err error) { lost <- err })))
	server.kill()
	server.start()
	awaitStreaming(server, 2)
	send(b.streamingClient(server, "me"), "a")
	successor.Done()
	checkEqual((<-lost).Error(), "client has been replaced or is no longer registered", "the reason")
}

func killedServer(b *bench) {
	server := b.startStreaming()
	connection := b.connect(server, staying()...)
	client, seen := got(register(connection, "me")), newDeliveries()
	seen.subscribe(client, "", stan.AckWait(time.Second))
	send(client, "a")
	seen.next()
	server.kill()
	server.start()
	awaitStreaming(server, 2)
	eventually("the client is connected again", func() bool { return connection.Stats().Reconnects > 0 && connection.IsConnected() })
	send(client, "b")
	for texts := map[string]bool{}; !texts["a"] || !texts["b"]; {
		texts[seen.work(1)[0]] = true
	}
	must(client.Close())
}
