// Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ...
package main

import (
	"context"
	"os"
	"strconv"

	"github.com/twmb/franz-go/pkg/kgo"

	. "straum/tests/clients/records"
)

func main() {
	for _, argument := range os.Args[3:] {
		offset, err := strconv.ParseInt(argument, 10, 64)
		Must(err)
		partitions := map[string]map[int32]kgo.Offset{os.Args[2]: {0: kgo.NewOffset().At(offset)}}
		consumer, err := kgo.NewClient(kgo.SeedBrokers(os.Args[1]), kgo.ConsumePartitions(partitions))
		Must(err)
		for more := true; more; {
			fetches := consumer.PollFetches(context.Background())
			Must(fetches.Err())
			fetches.EachRecord(func(r *kgo.Record) {
				header := r.Headers[0]
				more = Show(r.Offset, r.Timestamp, r.Key, r.Value, header.Key+"="+string(header.Value))
			})
		}
		consumer.Close()
	}
}
