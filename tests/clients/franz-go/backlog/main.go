// The driver of tests/clients/backlog, which describes its arguments.
package main

import (
	"context"
	"os"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, mode := os.Args[1], os.Args[2], os.Args[4]
	if mode == "produce" {
		produce(bootstrap, topic)
	} else {
		consume(bootstrap, topic, IntArgument(5), int32(IntArgument(6)))
	}
}

func produce(bootstrap, topic string) {
	producer, err := kgo.NewClient(kgo.SeedBrokers(bootstrap))
	Must(err)
	for key, value := range ReadBacklog {
		record := &kgo.Record{Topic: topic, Key: key, Value: value}
		producer.Produce(context.Background(), record, func(_ *kgo.Record, err error) { Must(err) })
	}
	Must(producer.Flush(context.Background()))
}

func consume(bootstrap, topic string, count int, fetchBytes int32) {
	consumer, err := kgo.NewClient(kgo.SeedBrokers(bootstrap), kgo.ConsumeTopics(topic),
		kgo.FetchMaxBytes(fetchBytes), kgo.FetchMaxPartitionBytes(fetchBytes))
	Must(err)
	for read := 0; read < count; {
		fetches := consumer.PollFetches(context.Background())
		Must(fetches.Err())
		fetches.EachRecord(func(r *kgo.Record) { ShowBacklog(r.Partition, r.Key, r.Value) })
		read += fetches.NumRecords()
	}
	consumer.Close()
}
