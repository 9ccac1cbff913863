package main

import (
	"encoding/json"
	"time"

	"github.com/nats-io/nats.go"
)

// settingsStatus is the status of Trunkline's own settings of a stream or consumer.
type settingsStatus struct {
	ConsistentReads bool `json:"consistent_reads"`
	NumDeferred     int  `json:"num_deferred"`
	OrderBy         struct {
		Pattern string `json:"pattern"`
	} `json:"order_by"`
}

// statusOf sends an info request, such as STREAM.INFO.ORDERS, that asks for the status.
func statusOf(connection *nats.Conn, request string) settingsStatus {
	response := got(connection.Request("$JS.API."+request, []byte(`{"trunkline": true}`), 20*time.Second))
	var info struct {
		Status settingsStatus `json:"trunkline"`
	}
	must(json.Unmarshal(response.Data, &info))
	return info.Status
}
