// Produces or consumes with the default settings until killed, for tests/faults/client-versions.
//
// Usage: survive produce|consume BOOTSTRAP TOPIC
//
// Prints `acked`, `failed` or `read`, the partition and the value for each record.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"
)

const (
	partitions    = 6
	roundInterval = 250 * time.Millisecond
)

func main() {
	command, bootstrap, topic := os.Args[1], os.Args[2], os.Args[3]
	switch command {
	case "produce":
		produce(bootstrap, topic)
	case "consume":
		consume(bootstrap, topic)
	default:
		log.Fatal("usage: survive produce|consume BOOTSTRAP TOPIC")
	}
}

func produce(bootstrap, topic string) {
	client := newClient(bootstrap, kgo.RecordPartitioner(kgo.ManualPartitioner()))
	for round := 0; ; round++ {
		value := []byte(strconv.Itoa(round))
		for partition := range int32(partitions) {
			record := &kgo.Record{Topic: topic, Partition: partition, Value: value}
			client.Produce(context.Background(), record, reportDelivery)
		}
		time.Sleep(roundInterval)
	}
}

// The library starts at the earliest offset by default.
func consume(bootstrap, topic string) {
	client := newClient(bootstrap, kgo.ConsumerGroup(topic), kgo.ConsumeTopics(topic))
	for {
		fetches := client.PollFetches(context.Background())
		for _, failure := range fetches.Errors() {
			log.Printf("partition %d: %v", failure.Partition, failure.Err)
		}
		for _, record := range fetches.Records() {
			report("read", record)
		}
	}
}

func newClient(bootstrap string, options ...kgo.Opt) *kgo.Client {
	logger := kgo.BasicLogger(os.Stderr, kgo.LogLevelWarn, nil)
	options = append(options, kgo.SeedBrokers(bootstrap), kgo.WithLogger(logger))
	client, err := kgo.NewClient(options...)
	if err != nil {
		log.Fatal(err)
	}
	return client
}

func reportDelivery(record *kgo.Record, err error) {
	if err != nil {
		log.Print(err)
		report("failed", record)
		return
	}
	report("acked", record)
}

func report(event string, record *kgo.Record) {
	fmt.Println(event, record.Partition, string(record.Value))
}
