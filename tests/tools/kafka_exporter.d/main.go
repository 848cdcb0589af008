// Sends the requests that kafka_exporter sends for its metrics. Arguments: BOOTSTRAP TOPIC GROUP.
// Prints the topic's record count and the group's lag.
package main

import (
	"fmt"
	"os"

	"github.com/IBM/sarama"

	. "straum/tests/clients/records"
)

func main() {
	bootstrap, topic, group := os.Args[1], os.Args[2], os.Args[3]
	config := sarama.NewConfig()
	config.Version = sarama.V2_0_0_0 // The exporter's default.
	client, err := sarama.NewClient([]string{bootstrap}, config)
	Must(err)
	partitions, err := client.Partitions(topic)
	Must(err)
	latest := func(partition int32) int64 {
		offset, err := client.GetOffset(topic, partition, sarama.OffsetNewest)
		Must(err)
		return offset
	}

	records, lag := int64(0), int64(0)
	positions := &sarama.OffsetFetchRequest{ConsumerGroup: group, Version: 4}
	for _, partition := range partitions {
		earliest, err := client.GetOffset(topic, partition, sarama.OffsetOldest)
		Must(err)
		records += latest(partition) - earliest
		positions.AddPartition(topic, partition)
	}
	for _, broker := range client.Brokers() {
		_ = broker.Open(config) // Some are open already.
		groups, err := broker.ListGroups(&sarama.ListGroupsRequest{})
		Must(err)
		if _, found := groups.Groups[group]; !found {
			continue
		}
		described, err := broker.DescribeGroups(&sarama.DescribeGroupsRequest{Groups: []string{group}})
		Must(err)
		Expect("the group's state", described.Groups[0].State, "Empty")
		committed, err := broker.FetchOffset(positions)
		Must(err)
		for _, partition := range partitions {
			lag += latest(partition) - committed.GetBlock(topic, partition).Offset
		}
	}
	fmt.Println(records, lag)
}
