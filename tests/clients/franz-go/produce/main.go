// Produces numbered records until ACKS.end exists, and logs each acknowledgement to ACKS.
// Arguments: BOOTSTRAP TOPIC ACKS.
package main

import (
	"context"
	"fmt"
	"log"
	"os"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, acks := os.Args[1], os.Args[2], os.Args[3]
	ctx := context.Background()
	producer, err := kgo.NewClient( // Idempotent by default.
		kgo.SeedBrokers(bootstrap), kgo.RecordPartitioner(kgo.ManualPartitioner()))
	Must(err)
	_, err = kadm.NewClient(producer).CreateTopic(ctx, Partitions, 1, nil, topic)
	Must(err)
	file, err := os.Create(acks)
	Must(err)

	sent, acknowledged := 0, 0
	for {
		if _, err := os.Stat(acks + ".end"); err == nil {
			break
		}
		n := sent
		sent++
		record := &kgo.Record{Topic: topic, Partition: int32(n % Partitions), Value: fmt.Appendf(nil, "%-100d", n)}
		producer.Produce(ctx, record, func(delivered *kgo.Record, err error) {
			if err != nil {
				log.Print(err)
				return
			}
			acknowledged++
			fmt.Fprintln(file, n, delivered.Partition, delivered.Offset)
		})
		if sent%10 == 0 {
			time.Sleep(5 * time.Millisecond)
		}
	}
	Must(producer.Flush(ctx))
	Expect("acknowledged", acknowledged, sent)
}
