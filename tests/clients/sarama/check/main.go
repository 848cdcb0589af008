// Tests sarama. Arguments: BOOTSTRAP TOPIC COUNT.
package main

import (
	"context"
	"log"
	"time"

	"github.com/IBM/sarama"

	. "straum/tests/clients/records"
	"straum/tests/clients/sarama/auth"
)

// In the order of sarama's CompressionCodec values.
var codecs = []string{"none", "gzip", "snappy", "lz4", "zstd"}

func main() {
	bootstrap, topic, records := Arguments("github.com/IBM/sarama", codecs)
	brokers := []string{bootstrap}
	client, err := sarama.NewClient(brokers, auth.Config())
	Must(err)
	admin, err := sarama.NewClusterAdmin(brokers, auth.Config())
	Must(err)
	listed := func() bool {
		topics, err := admin.ListTopics()
		Must(err)
		_, found := topics[topic]
		return found
	}

	Must(admin.CreateTopic(topic, &sarama.TopicDetail{NumPartitions: Partitions, ReplicationFactor: 1}, false))
	Eventually("the topic is listed", listed)
	described, err := admin.DescribeTopics([]string{topic})
	Must(err)
	Expect("partitions", len(described[0].Partitions), Partitions)

	for i := range codecs {
		produce(brokers, topic, sarama.CompressionCodec(i), records, i*records.Share)
	}
	consume(client, topic, records)
	consumeInGroup(brokers, admin, topic, records)

	offset := func(partition int32, time int64) int64 {
		offset, err := client.GetOffset(topic, partition, time)
		Must(err)
		return offset
	}
	for p := range Partitions {
		Expect("earliest offset", offset(int32(p), sarama.OffsetOldest), 0)
		Expect("latest offset", offset(int32(p), sarama.OffsetNewest), records.End(p))
		r := records.Get(records.Count/2 + p)
		Expect("offset for timestamp", offset(r.Partition, r.Timestamp), r.Offset)
	}

	Must(admin.DeleteTopic(topic))
	Eventually("the topic is deleted", func() bool { return !listed() })
}

func produce(brokers []string, topic string, codec sarama.CompressionCodec, records *Records, first int) {
	config := auth.Config()
	config.Producer.Compression = codec
	config.Producer.Partitioner = sarama.NewManualPartitioner
	config.Producer.Return.Successes = true // Required by SyncProducer.
	producer, err := sarama.NewSyncProducer(brokers, config)
	Must(err)
	var messages []*sarama.ProducerMessage
	for n := first; n < first+records.Share; n++ {
		r := records.Get(n)
		message := &sarama.ProducerMessage{Topic: topic, Partition: r.Partition, Timestamp: time.UnixMilli(r.Timestamp)}
		if r.Key != nil {
			message.Key = sarama.ByteEncoder(r.Key)
		}
		if r.Value != nil {
			message.Value = sarama.ByteEncoder(r.Value)
		}
		if r.Codec != "" {
			message.Headers = []sarama.RecordHeader{{Key: []byte("codec"), Value: []byte(r.Codec)}}
		}
		messages = append(messages, message)
	}
	Must(producer.SendMessages(messages))
	for i, message := range messages {
		Expect("delivery: offset", message.Offset, records.Get(first+i).Offset)
	}
	Must(producer.Close())
}

func consume(client sarama.Client, topic string, records *Records) {
	consumer, err := sarama.NewConsumerFromClient(client)
	Must(err)
	messages := make(chan *sarama.ConsumerMessage)
	for p := range int32(Partitions) {
		partition, err := consumer.ConsumePartition(topic, p, sarama.OffsetOldest)
		Must(err)
		defer partition.Close()
		go func() {
			for message := range partition.Messages() {
				messages <- message
			}
		}()
	}
	read(messages, records)
}

// handler forwards the messages of a group session to a channel.
type handler chan *sarama.ConsumerMessage

func (handler) Setup(sarama.ConsumerGroupSession) error   { return nil }
func (handler) Cleanup(sarama.ConsumerGroupSession) error { return nil }
func (messages handler) ConsumeClaim(session sarama.ConsumerGroupSession, claim sarama.ConsumerGroupClaim) error {
	for message := range claim.Messages() {
		messages <- message
		session.MarkMessage(message, "")
	}
	return nil
}

func consumeInGroup(brokers []string, admin sarama.ClusterAdmin, topic string, records *Records) {
	config := auth.Config()
	config.Consumer.Offsets.Initial = sarama.OffsetOldest
	group, err := sarama.NewConsumerGroup(brokers, topic, config)
	Must(err)
	messages := make(handler)
	go func() { Must(group.Consume(context.Background(), []string{topic}, messages)) }()
	read(messages, records)
	Must(group.Close()) // Commits the offsets.
	committed, err := admin.ListConsumerGroupOffsets(topic, map[string][]int32{topic: {0, 1, 2}})
	Must(err)
	for p := range Partitions {
		Expect("committed", committed.GetBlock(topic, int32(p)).Offset, records.End(p))
	}
}

func read(messages chan *sarama.ConsumerMessage, records *Records) {
	records.Rewind()
	for !records.AllRead() {
		select {
		case m := <-messages:
			codec := ""
			for _, header := range m.Headers {
				codec += string(header.Value)
			}
			records.Check(Record{m.Partition, m.Offset, m.Timestamp.UnixMilli(), m.Key, m.Value, codec})
		case <-time.After(30 * time.Second):
			log.Fatal("FAILED: poll timed out")
		}
	}
}
