package main

import (
	"context"
	"errors"
	"fmt"
	"net"
	"strings"
	"time"

	"github.com/nats-io/nats.go"
	"github.com/nats-io/nats.go/jetstream"
)

// startCluster starts three servers with JetStream. They may not have a leader yet.
func (b *bench) startCluster() []*server {
	var routes []string
	var listeners []net.Listener
	for range 3 {
		listener := got(net.Listen("tcp", "127.0.0.1:0"))
		listeners, routes = append(listeners, listener), append(routes, "nats://"+listener.Addr().String())
	}
	var servers []*server
	for index, listener := range listeners {
		must(listener.Close())
		servers = append(servers, b.start("-js", "-sd", "store", "--name", fmt.Sprint("s", index),
			"--cluster_name", "C", "--cluster", routes[index], "--routes", strings.Join(routes, ",")))
	}
	return servers
}

// consistentReads is for Trunkline only: nats-server ignores the setting.
func consistentReads(b *bench) {
	servers := b.startCluster()
	config := jetstream.KeyValueConfig{
		Bucket: "flags", Replicas: 3, Metadata: map[string]string{"trunkline.consistent_reads": "true"},
	}
	var buckets []jetstream.KeyValue
	for _, one := range servers {
		js := contextOf(b.connect(one))
		eventually("the cluster creates the bucket", func() bool {
			attempt, end := context.WithTimeout(background, time.Second)
			defer end()
			bucket, err := js.CreateKeyValue(attempt, config)
			if err == nil {
				buckets = append(buckets, bucket)
			}
			return err == nil
		})
	}
	check(statusOf(b.connect(servers[0]), "STREAM.INFO.KV_flags").ConsistentReads, "the server confirms nothing")
	for round := range 30 {
		revision := got(buckets[round%3].PutString(background, "mode", fmt.Sprint(round)))
		for _, bucket := range buckets {
			seen := got(bucket.Get(background, "mode")).Revision()
			check(seen == revision, "a get has revision %d after the put of %d", seen, revision)
		}
	}
	_, err := buckets[1].Get(background, "absent")
	fails(err, jetstream.ErrKeyNotFound, "a key that was never put")

	servers[1].kill()
	servers[2].kill()
	// A get that has left for a killed server has no responders.
	eventually("a get without a majority says so", func() bool {
		_, err := buckets[0].Get(background, "mode")
		isRefused := err != nil && strings.Contains(err.Error(), "Read Not Confirmed By A Majority")
		check(isRefused || errors.Is(err, nats.ErrNoResponders), "a get without a majority: %v", err)
		return isRefused
	})
	// A behaviour ends with all its servers running.
	servers[1].start()
	servers[2].start()
	eventually("gets have values again", func() bool {
		entry, err := buckets[0].Get(background, "mode")
		check(!errors.Is(err, jetstream.ErrKeyNotFound), "the key is gone")
		return err == nil && string(entry.Value()) == "29"
	})
}
