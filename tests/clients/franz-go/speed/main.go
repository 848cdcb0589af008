// Benchmarks franz-go for bench/compare, with default settings but no compression, and prints the
// results as JSON. Arguments:
//
//	BOOTSTRAP TOPIC produce BYTES SECONDS  produce BYTES-byte records at full speed
//	BOOTSTRAP TOPIC consume RECORDS        consume RECORDS records from the earliest offset
//	BOOTSTRAP TOPIC group MEMBERS          start a group; wait until each member has a record
package main

import (
	"context"
	"encoding/json"
	"os"
	"strconv"
	"sync"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, workload := os.Args[1], os.Args[2], os.Args[3]
	var numbers []int
	for _, argument := range os.Args[4:] {
		number, err := strconv.Atoi(argument)
		Must(err)
		numbers = append(numbers, number)
	}
	connect := func(options ...kgo.Opt) *kgo.Client {
		client, err := kgo.NewClient(append(options, kgo.SeedBrokers(bootstrap))...)
		Must(err)
		return client
	}
	started := time.Now()
	records := 0
	switch workload {
	case "produce":
		client := connect(kgo.DefaultProduceTopic(topic), kgo.ProducerBatchCompression(kgo.NoCompression()))
		records = produce(client, numbers[0], time.Duration(numbers[1])*time.Second)
	case "consume":
		client := connect(kgo.ConsumeTopics(topic))
		for records < numbers[0] {
			records += client.PollFetches(context.Background()).NumRecords()
		}
	case "group":
		name := "speed-" + strconv.FormatInt(started.UnixNano(), 10)
		var members sync.WaitGroup
		for range numbers[0] {
			client := connect(kgo.ConsumeTopics(topic), kgo.ConsumerGroup(name))
			members.Go(func() {
				for client.PollFetches(context.Background()).NumRecords() == 0 {
				}
			})
		}
		members.Wait()
	}
	seconds := time.Since(started).Seconds()
	results := map[string]float64{"seconds": seconds}
	if records > 0 {
		results["records"] = float64(records)
		results["records_per_s"] = float64(records) / seconds
	}
	Must(json.NewEncoder(os.Stdout).Encode(results))
}

func produce(client *kgo.Client, bytes int, duration time.Duration) int {
	value, end, sent := make([]byte, bytes), time.Now().Add(duration), 0
	for ; time.Now().Before(end); sent++ {
		client.Produce(context.Background(), &kgo.Record{Value: value}, func(_ *kgo.Record, err error) { Must(err) })
	}
	Must(client.Flush(context.Background()))
	return sent
}
