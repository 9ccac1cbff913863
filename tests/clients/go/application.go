package main

// An ordinary application, which knows nothing of a migration. scripts/soak/live-migration runs it,
// and checks the lines that it prints. tests/clients/python/application.py does the same in Python.
//
// It publishes until the first line of its input, and goes on working until the input ends. Then it
// declares everything again.

import (
	"bufio"
	"context"
	"fmt"
	"os"
	"strconv"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

type application struct {
	js      jetstream.JetStream
	workers map[string]jetstream.Consumer
	bucket  jetstream.KeyValue
}

func declareApplication(js jetstream.JetStream) application {
	ctx, app := context.Background(), application{js: js, workers: map[string]jetstream.Consumer{}}
	replicas, err := strconv.Atoi(os.Getenv("REPLICAS"))
	if err != nil {
		replicas = 3
	}
	for name, retention := range map[string]jetstream.RetentionPolicy{
		"go_orders": jetstream.LimitsPolicy, "go_jobs": jetstream.WorkQueuePolicy,
	} {
		config := jetstream.StreamConfig{Name: name, Retention: retention, Replicas: replicas, Duplicates: time.Hour}
		_, err := js.CreateStream(ctx, config)
		must(err)
		app.workers[name], err = js.CreateConsumer(ctx, name, jetstream.ConsumerConfig{Durable: "worker", AckWait: 5 * time.Second})
		must(err)
	}
	bucket, err := js.CreateKeyValue(ctx, jetstream.KeyValueConfig{Bucket: "go", History: 5, Replicas: replicas})
	must(err)
	app.bucket = bucket
	return app
}

func (app application) publish(stream, id string) {
	for {
		ack, err := app.js.Publish(context.Background(), stream, []byte(id), jetstream.WithMsgID(id))
		if err == nil {
			fmt.Println("stored", stream, id, ack.Sequence)
			return
		}
		time.Sleep(20 * time.Millisecond)
	}
}

func (app application) work(stream string) {
	for {
		batch, err := app.workers[stream].Fetch(10, jetstream.FetchMaxWait(time.Second))
		if err != nil {
			time.Sleep(50 * time.Millisecond)
			continue
		}
		for message := range batch.Messages() {
			fmt.Println("worked", stream, string(message.Data()))
			ctx, cancel := context.WithTimeout(context.Background(), time.Second)
			if message.DoubleAck(ctx) == nil {
				fmt.Println("finished", stream, string(message.Data()))
			}
			cancel()
		}
		time.Sleep(5 * time.Millisecond)
	}
}

func (app application) increment() {
	entry, err := app.bucket.Get(context.Background(), "counter")
	if err != nil {
		return
	}
	value, err := strconv.Atoi(string(entry.Value()))
	must(err)
	next := strconv.Itoa(value + 1)
	if revision, err := app.bucket.Update(context.Background(), "counter", []byte(next), entry.Revision()); err == nil {
		fmt.Println("set", "go", next, revision)
	}
}

func runApplication(url string) {
	nc, err := nats.Connect(url, nats.MaxReconnects(-1), nats.ReconnectWait(50*time.Millisecond),
		nats.ErrorHandler(func(*nats.Conn, *nats.Subscription, error) {}))
	must(err)
	js, err := jetstream.New(nc, jetstream.WithDefaultTimeout(3*time.Second))
	must(err)
	app := declareApplication(js)
	_, err = app.bucket.Create(context.Background(), "counter", []byte("0"))
	must(err)
	watcher, err := app.bucket.Watch(context.Background(), "counter")
	must(err)
	go func() {
		for entry := range watcher.Updates() {
			if entry != nil {
				fmt.Println("seen", "go", string(entry.Value()), entry.Revision())
			}
		}
	}()
	var isOver atomic.Bool
	var writers sync.WaitGroup
	repeat := func(step func(int)) {
		writers.Go(func() {
			for number := 0; !isOver.Load(); number++ {
				step(number)
				time.Sleep(20 * time.Millisecond)
			}
		})
	}
	for stream := range app.workers {
		go app.work(stream)
		repeat(func(number int) { app.publish(stream, strconv.Itoa(number)) })
	}
	for range 2 {
		repeat(func(int) { app.increment() })
	}
	input := bufio.NewScanner(os.Stdin)
	input.Scan()
	isOver.Store(true)
	writers.Wait()
	fmt.Println("quiet", "go")
	for input.Scan() {
	}
	declareApplication(js)
}
