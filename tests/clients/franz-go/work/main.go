// A worker in a share group; see tests/clients/queues. Arguments: BOOTSTRAP TOPIC GROUP [stall].
package main

import (
	"context"
	"fmt"
	"log"
	"math"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	options := []kgo.Opt{kgo.SeedBrokers(os.Args[1]), kgo.ConsumeTopics(os.Args[2]), kgo.ShareGroup(os.Args[3])}
	jobTime, err := time.ParseDuration("0" + os.Getenv("JOB_MS") + "ms")
	Must(err)
	if jobTime > 0 {
		options = append(options, kgo.ShareMaxRecords(1))
	}
	client, err := kgo.NewClient(options...)
	Must(err)
	for {
		fetches := client.PollFetches(context.Background())
		fetches.EachError(func(_ string, partition int32, err error) { log.Print(partition, err) })
		fetches.EachRecord(func(r *kgo.Record) {
			fmt.Println(string(r.Value), r.DeliveryCount())
			if len(os.Args) > 4 {
				time.Sleep(math.MaxInt64)
			}
			time.Sleep(jobTime)
			r.Ack(outcome(r))
		})
	}
}

func outcome(r *kgo.Record) kgo.AckStatus {
	var id, attempts int32
	var result string
	_, err := fmt.Sscan(string(r.Value), &id, &attempts, &result)
	Must(err)
	switch {
	case r.DeliveryCount() < attempts:
		return kgo.AckRelease
	case result == "accept":
		return kgo.AckAccept
	default:
		return kgo.AckReject
	}
}
