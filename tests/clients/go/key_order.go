package main

import (
	"fmt"
	"strconv"
	"sync"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

// orderByKey lets four workers share a consumer. Each key stays in order over naks, and one that no
// worker finishes holds up no other.
func orderByKey(b *bench) {
	const keys, each = 5, 20
	js, connection := b.jetStream()
	stream := got(js.CreateStream(background, jetstream.StreamConfig{Name: "ORDERS", Subjects: []string{"orders.>"}}))
	config := jetstream.ConsumerConfig{Durable: "workers", AckPolicy: jetstream.AckAllPolicy, AckWait: time.Hour,
		MaxAckPending: 10, Metadata: map[string]string{"trunkline.order_by": "orders.*.>"}}
	_, err := stream.CreateConsumer(background, config)
	failsWith(err, 10229, "order without explicit acks")
	config.AckPolicy = jetstream.AckExplicitPolicy
	consumer := got(stream.CreateConsumer(background, config))
	checkEqual(statusOf(connection, "CONSUMER.INFO.ORDERS.workers").OrderBy.Pattern, "orders.*.>", "the confirmation")

	store(js, "orders.stuck.placed", numbers(50)...)
	wanted := map[string][]string{"orders.stuck.placed": {"0"}}
	for key := range keys {
		subject := fmt.Sprintf("orders.%d.placed", key)
		store(js, subject, numbers(each)...)
		for number, text := range numbers(each) {
			wanted[subject] = append(wanted[subject], text)
			if number%7 == 0 {
				wanted[subject] = append(wanted[subject], text)
			}
		}
	}

	var lock sync.Mutex
	seen := map[string][]string{}
	// A failed answer shows below, because its key does not go on.
	handle := func(message jetstream.Msg) {
		lock.Lock()
		seen[message.Subject()] = append(seen[message.Subject()], string(message.Data()))
		lock.Unlock()
		number, _ := strconv.Atoi(string(message.Data()))
		metadata, err := message.Metadata()
		switch {
		case err != nil || message.Subject() == "orders.stuck.placed":
		case number%7 == 0 && metadata.NumDelivered == 1:
			_ = message.Nak()
		default:
			_ = message.Ack()
		}
	}
	for range 4 {
		worker := got(stream.Consumer(background, "workers"))
		defer got(worker.Consume(handle, jetstream.PullMaxMessages(2))).Stop()
	}
	var info *jetstream.ConsumerInfo
	eventually("only the stuck key is left", func() bool {
		info = got(consumer.Info(background))
		return info.NumPending == 49 && info.NumAckPending == 1
	})
	lock.Lock()
	defer lock.Unlock()
	checkEqual(seen, wanted, "the deliveries of each key")
	checkEqual(statusOf(connection, "CONSUMER.INFO.ORDERS.workers").NumDeferred, 49, "the deferred messages")

	info.Config.Description = "changed"
	got(stream.UpdateConsumer(background, info.Config))
	info.Config.Metadata["trunkline.order_by"] = "subject"
	_, err = stream.UpdateConsumer(background, info.Config)
	failsWith(err, 10230, "another key")
}
