// Consumes in a group until SIGTERM. Writes PARTITION OFFSET to FILE for each record before marking
// it for commit. Arguments: BOOTSTRAP TOPIC GROUP PROTOCOL FILE [SESSION_MS].
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"os/signal"
	"syscall"
	"time"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, group, protocol := os.Args[1], os.Args[2], os.Args[3], os.Args[4]
	path, session := os.Args[5], os.Args[6:]
	options := []kgo.Opt{
		kgo.SeedBrokers(bootstrap), kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic),
		kgo.AutoCommitMarks(), kgo.BlockRebalanceOnPoll(),
		kgo.OnPartitionsAssigned(func(_ context.Context, _ *kgo.Client, partitions map[string][]int32) {
			log.Print("assigned ", partitions[topic])
		}),
	}
	if protocol == "consumer" {
		options = append(options, kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer()))
	}
	if len(session) > 0 {
		timeout, err := time.ParseDuration(session[0] + "ms")
		Must(err)
		options = append(options, kgo.SessionTimeout(timeout))
	}
	ctx, stop := signal.NotifyContext(context.Background(), syscall.SIGTERM)
	defer stop()
	file, err := os.Create(path)
	Must(err)

	client, err := kgo.NewClient(options...)
	Must(err)
	for ctx.Err() == nil {
		fetches := client.PollFetches(ctx)
		fetches.EachError(func(_ string, partition int32, err error) { log.Print(partition, err) })
		fetches.EachRecord(func(r *kgo.Record) { fmt.Fprintln(file, r.Partition, r.Offset) })
		client.MarkCommitRecords(fetches.Records()...)
		client.AllowRebalance()
	}
	client.Close() // Commits the offsets.
}
