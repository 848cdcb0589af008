// Produces or consumes with the default settings until killed, for tests/faults/client-versions.
//
// Usage: survive produce|consume BOOTSTRAP TOPIC
//
// Prints `acked`, `failed` or `read`, the partition and the value for each record.
package main

import (
	"context"
	"fmt"
	"io"
	"log"
	"os"
	"strconv"
	"time"

	"github.com/IBM/sarama"
)

const (
	partitions    = 6
	roundInterval = 250 * time.Millisecond
	errorPause    = time.Second
)

func init() {
	sarama.Logger = log.Default() // The library has no level for warnings alone.
	sarama.DebugLogger = log.New(io.Discard, "", 0)
}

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
	config := sarama.NewConfig()
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Return.Successes = true
	producer, err := sarama.NewAsyncProducer([]string{bootstrap}, config)
	if err != nil {
		log.Fatal(err)
	}
	go reportDeliveries(producer)
	for round := 0; ; round++ {
		value := sarama.StringEncoder(strconv.Itoa(round))
		for partition := range int32(partitions) {
			producer.Input() <- &sarama.ProducerMessage{Topic: topic, Partition: partition, Value: value}
		}
		time.Sleep(roundInterval)
	}
}

func reportDeliveries(producer sarama.AsyncProducer) {
	for {
		select {
		case record := <-producer.Successes():
			fmt.Println("acked", record.Partition, record.Value)
		case failure := <-producer.Errors():
			log.Print(failure.Err)
			fmt.Println("failed", failure.Msg.Partition, failure.Msg.Value)
		}
	}
}

func consume(bootstrap, topic string) {
	config := sarama.NewConfig()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	group, err := sarama.NewConsumerGroup([]string{bootstrap}, topic, config)
	if err != nil {
		log.Fatal(err)
	}
	for { // Consume returns at every rebalance.
		err := group.Consume(context.Background(), []string{topic}, handler{})
		if err != nil {
			log.Print(err)
			time.Sleep(errorPause)
		}
	}
}

type handler struct{}

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }

func (handler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for {
		select {
		case record, open := <-claim.Messages():
			if !open {
				return nil
			}
			fmt.Println("read", record.Partition, string(record.Value))
			session.MarkMessage(record, "")
		case <-session.Context().Done():
			return nil
		}
	}
}
