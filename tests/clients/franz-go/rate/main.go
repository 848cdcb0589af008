// Produces or consumes at full speed for tests/clients/quotas, and prints the number of records
// that were acknowledged or received after the warm-up.
// Arguments: BOOTSTRAP TOPIC produce|consume CLIENT_ID WARM_UP_SECONDS SECONDS
package main

import (
	"context"
	"fmt"
	"os"
	"sync/atomic"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	topic, isProducer := os.Args[2], os.Args[3] == "produce"
	warmUp, err := time.ParseDuration(os.Args[5] + "s")
	Must(err)
	duration, err := time.ParseDuration(os.Args[6] + "s")
	Must(err)
	role := kgo.ConsumeTopics(topic).(kgo.Opt)
	if isProducer {
		role = kgo.ProducerBatchCompression(kgo.NoCompression())
	}
	client, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]), kgo.ClientID(os.Args[4]), role)
	Must(err)
	var records atomic.Int64
	go func() {
		for isProducer {
			record := &kgo.Record{Topic: topic, Value: make([]byte, 1000)}
			client.Produce(context.Background(), record, func(_ *kgo.Record, err error) {
				Must(err)
				records.Add(1)
			})
		}
		for {
			fetches := client.PollFetches(context.Background())
			Must(fetches.Err())
			records.Add(int64(fetches.NumRecords()))
		}
	}()
	for records.Load() == 0 {
		time.Sleep(time.Millisecond)
	}
	time.Sleep(warmUp)
	records.Store(0)
	time.Sleep(duration)
	fmt.Println(records.Load())
}
