package main

import (
	"os"
	"path/filepath"
	"strings"

	"github.com/nats-io/nats.go"
)

// webSocket has clients of both ports talk to each other, with and without compression.
func webSocket(b *bench) {
	config := filepath.Join(b.folder, "websocket.conf")
	block := `websocket { host: "127.0.0.1", port: -1, no_tls: true, compression: true }`
	must(os.WriteFile(config, []byte(block), 0o600))
	server := b.start("-c", config)
	url := nats.Option(func(options *nats.Options) error {
		options.Servers = []string{server.websocket}
		return nil
	})
	plain := b.connect(server)
	heard := subscribe(plain, "from.web")
	flush(plain)
	for _, options := range [][]nats.Option{{url}, {url, nats.Compression(true)}} {
		web := b.connect(server, options...)
		check(strings.HasPrefix(web.ConnectedUrl(), "ws://"), "connected to %s", web.ConnectedUrl())
		subscription := subscribe(web, "from.plain")
		flush(web)
		texts := append(numbers(1000), strings.Repeat("large ", mib/8))
		publish(web, "from.web", texts...)
		checkEqual(take(heard, len(texts)), texts, "what came from the WebSocket")
		publish(plain, "from.plain", texts...)
		checkEqual(take(subscription, len(texts)), texts, "what the WebSocket got")
		roundTrip(web)
	}
}
