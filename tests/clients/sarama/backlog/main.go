// The driver of tests/clients/backlog, which describes its arguments.
package main

import (
	"os"
	"sync"

	"github.com/IBM/sarama"

	. "straum/tests/clients/records"
)

func main() {
	brokers, topic, mode := []string{os.Args[1]}, os.Args[2], os.Args[4]
	if mode == "produce" {
		produce(brokers, topic)
	} else {
		consume(brokers, topic, int32(IntArgument(3)), IntArgument(5), int32(IntArgument(6)))
	}
}

func produce(brokers []string, topic string) {
	config := sarama.NewConfig()
	config.Producer.Return.Successes = true
	producer, err := sarama.NewAsyncProducer(brokers, config)
	Must(err)
	var unacknowledged sync.WaitGroup
	go func() {
		for {
			select {
			case <-producer.Successes():
				unacknowledged.Done()
			case err := <-producer.Errors():
				Must(err)
			}
		}
	}()
	for key, value := range ReadBacklog {
		unacknowledged.Add(1)
		producer.Input() <- &sarama.ProducerMessage{Topic: topic, Key: sarama.ByteEncoder(key), Value: sarama.ByteEncoder(value)}
	}
	unacknowledged.Wait() // Closing the producer would fail the records that it retries.
}

func consume(brokers []string, topic string, partitions int32, count int, fetchBytes int32) {
	config := sarama.NewConfig()
	config.Consumer.Fetch.MaxBytes = fetchBytes
	config.Consumer.Fetch.Default = fetchBytes
	config.Consumer.Return.Errors = true
	consumer, err := sarama.NewConsumer(brokers, config)
	Must(err)
	messages := make(chan *sarama.ConsumerMessage)
	for p := range partitions {
		go func() {
			partition, err := consumer.ConsumePartition(topic, p, sarama.OffsetOldest)
			Must(err)
			for {
				select {
				case message := <-partition.Messages():
					messages <- message
				case err := <-partition.Errors():
					Must(err)
				}
			}
		}()
	}
	for range count {
		message := <-messages
		ShowBacklog(message.Partition, message.Key, message.Value)
	}
}
