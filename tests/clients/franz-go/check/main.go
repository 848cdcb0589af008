// Tests franz-go. Arguments: BOOTSTRAP TOPIC COUNT.
package main

import (
	"context"
	"time"

	"github.com/twmb/franz-go/pkg/kadm"
	"github.com/twmb/franz-go/pkg/kgo"

	"straum/tests/clients/franz-go/auth"
	. "straum/tests/clients/records"
)

var codecs = []string{"none", "gzip", "snappy", "lz4", "zstd"}

var compression = []kgo.CompressionCodec{
	kgo.NoCompression(), kgo.GzipCompression(), kgo.SnappyCompression(), kgo.Lz4Compression(), kgo.ZstdCompression(),
}

// franz-go uses the KIP-848 protocol only with this option and a balancer that the broker supports.
var groups = map[string][]kgo.Opt{
	"classic":  nil,
	"consumer": {kgo.ServerSideBalancer(), kgo.Balancers(kgo.StickyBalancer())},
}

func main() {
	bootstrap, topic, records := Arguments("github.com/twmb/franz-go", codecs)
	ctx, cancel := context.WithTimeout(context.Background(), 5*time.Minute)
	defer cancel()
	client := connect(bootstrap)
	admin := kadm.NewClient(client)
	listed := func() bool {
		topics, err := admin.ListTopics(ctx)
		Must(err)
		return topics.Has(topic)
	}

	_, err := admin.CreateTopic(ctx, Partitions, 1, nil, topic)
	Must(err)
	Eventually("the topic is listed", listed)
	topics, err := admin.ListTopics(ctx, topic)
	Must(err)
	Expect("partitions", len(topics[topic].Partitions), Partitions)

	for i, codec := range compression {
		producer := connect(bootstrap, kgo.ProducerBatchCompression(codec), kgo.RecordPartitioner(kgo.ManualPartitioner()))
		produce(ctx, producer, topic, records, i*records.Share)
		producer.Close()
	}
	consume(bootstrap, topic, records)
	for protocol, options := range groups {
		consumeInGroup(ctx, bootstrap, topic+"-"+protocol, options, admin, topic, records)
	}

	starts, err := admin.ListStartOffsets(ctx, topic)
	Must(err)
	ends, err := admin.ListEndOffsets(ctx, topic)
	Must(err)
	for p := range Partitions {
		start, _ := starts.Lookup(topic, int32(p))
		Expect("earliest offset", start.Offset, 0)
		end, _ := ends.Lookup(topic, int32(p))
		Expect("latest offset", end.Offset, records.End(p))
		r := records.Get(records.Count/2 + p)
		found, err := admin.ListOffsetsAfterMilli(ctx, r.Timestamp, topic)
		Must(err)
		offset, _ := found.Lookup(topic, r.Partition)
		Expect("offset for timestamp", offset.Offset, r.Offset)
	}

	_, err = admin.DeleteTopic(ctx, topic)
	Must(err)
	Eventually("the topic is deleted", func() bool { return !listed() })
}

func connect(bootstrap string, options ...kgo.Opt) *kgo.Client {
	client, err := kgo.NewClient(append(append(options, auth.Options()...), kgo.SeedBrokers(bootstrap))...)
	Must(err)
	return client
}

func produce(ctx context.Context, producer *kgo.Client, topic string, records *Records, first int) {
	for n := first; n < first+records.Share; n++ {
		r := records.Get(n)
		message := &kgo.Record{
			Topic: topic, Partition: r.Partition, Timestamp: time.UnixMilli(r.Timestamp), Key: r.Key, Value: r.Value,
		}
		if r.Codec != "" {
			message.Headers = []kgo.RecordHeader{{Key: "codec", Value: []byte(r.Codec)}}
		}
		producer.Produce(ctx, message, func(delivered *kgo.Record, err error) {
			Must(err)
			Expect("delivery: offset", delivered.Offset, r.Offset)
		})
	}
	Must(producer.Flush(ctx))
}

func consume(bootstrap, topic string, records *Records) {
	partitions := map[int32]kgo.Offset{}
	for p := range int32(Partitions) {
		partitions[p] = kgo.NewOffset().AtStart()
	}
	consumer := connect(bootstrap, kgo.ConsumePartitions(map[string]map[int32]kgo.Offset{topic: partitions}))
	defer consumer.Close()
	read(consumer, records)
}

func consumeInGroup(
	ctx context.Context, bootstrap, group string, options []kgo.Opt, admin *kadm.Client, topic string, records *Records,
) {
	consumer := connect(bootstrap, append(options, kgo.ConsumerGroup(group), kgo.ConsumeTopics(topic))...)
	read(consumer, records)
	Must(consumer.CommitUncommittedOffsets(ctx)) // Auto-commit does not cover the last poll.
	consumer.Close()
	committed, err := admin.FetchOffsets(ctx, group)
	Must(err)
	for p := range Partitions {
		offset, _ := committed.Lookup(topic, int32(p))
		Expect("committed", offset.At, records.End(p))
	}
}

func read(consumer *kgo.Client, records *Records) {
	records.Rewind()
	for !records.AllRead() {
		ctx, cancel := context.WithTimeout(context.Background(), 30*time.Second)
		fetches := consumer.PollFetches(ctx)
		cancel()
		Must(fetches.Err())
		fetches.EachRecord(func(m *kgo.Record) {
			codec := ""
			for _, header := range m.Headers {
				codec += string(header.Value)
			}
			records.Check(Record{m.Partition, m.Offset, m.Timestamp.UnixMilli(), m.Key, m.Value, codec})
		})
	}
}
