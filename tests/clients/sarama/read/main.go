// Prints partition 0 of a topic from each OFFSET onward. Arguments: BOOTSTRAP TOPIC OFFSET ...
package main

import (
	"os"
	"strconv"

	"github.com/IBM/sarama"

	. "straum/tests/clients/records"
)

func main() {
	consumer, err := sarama.NewConsumer([]string{os.Args[1]}, nil)
	Must(err)
	for _, argument := range os.Args[3:] {
		offset, err := strconv.ParseInt(argument, 10, 64)
		Must(err)
		partition, err := consumer.ConsumePartition(os.Args[2], 0, offset)
		Must(err)
		for m := range partition.Messages() {
			header := m.Headers[0]
			if !Show(m.Offset, m.Timestamp, m.Key, m.Value, string(header.Key)+"="+string(header.Value)) {
				break
			}
		}
		Must(partition.Close())
	}
}
